// A backend for Etsy's statsd that prints the counters and gauges as one line of JSON at each flush.
exports.init = (startedAt, config, events) => {
  events.on('flush', (time, { counters, gauges }) => {
    console.log(JSON.stringify({ counters, gauges }));
  });
  return true;
};
