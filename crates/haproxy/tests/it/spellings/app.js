// A Node.js application for the spelling tests. Usage: app.js PORT PROTECTED HEADER... (see servers.rs).

const http = require("node:http");
const http2 = require("node:http2");
const { posix } = require("node:path");
const querystring = require("node:querystring");

const [port, pattern, ...headers] = process.argv.slice(2);
// Like Express, ignore case.
const isProtected = new RegExp(pattern, "i");

function classify(request) {
  try {
    const { hostname } = new URL(`http://${request.headers.host}`);
    // The URL parser resolves dot segments, reads `\` as `/`, and takes a leading `//x` for a host.
    const { pathname } = new URL(request.url, "http://base");
    const path = posix.normalize(querystring.unescape(pathname));
    return isProtected.test(`${hostname.replace(/\.$/, "")}|${path}/`) ? "protected" : "public";
  } catch {
    return "invalid";
  }
}

function respond(request, response) {
  const values = headers.map((name) => request.headers[name] ?? "");
  response.end([classify(request), request.url, ...values].join("\n"), "latin1");
}

const server = http.createServer(respond);
const h2c = http2.createServer(respond);
// Accepts every upgrade. Whatever the offer is called, the connection continues as HTTP/2.
server.on("upgrade", (request, socket) => {
  const headers = ["Connection: Upgrade", `Upgrade: ${request.headers.upgrade}`, "Sec-WebSocket-Accept: unchecked"];
  socket.write(["HTTP/1.1 101 Switching Protocols", ...headers, "", ""].join("\r\n"));
  h2c.emit("connection", socket);
});
server.listen(port, "127.0.0.1");
