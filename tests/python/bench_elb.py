"""Times boto3 against the ELB-compatible API, and prints the medians in milliseconds as JSON, keyed by function name."""

import http.client
import json
import os
import ssl
import statistics
import time
import urllib.request

import boto3

elb = boto3.client("elb")
instances = [{"InstanceId": os.environ["INSTANCE"]}]
rounds = int(os.environ["ROUNDS"])
tls_context = ssl.create_default_context(cafile=os.environ["AWS_CA_BUNDLE"])


def page():
    url = elb.generate_presigned_url("describe_load_balancers", ExpiresIn=60, HttpMethod="GET")
    started = time.monotonic()
    with urllib.request.urlopen(url, context=tls_context, timeout=30) as response:
        assert response.read().count(b"<LoadBalancerName>") == 400
    return time.monotonic() - started


def status():
    connection = http.client.HTTPConnection(os.environ["NODE"], 8080, timeout=10)
    connection.request("GET", "/")
    code = connection.getresponse().status
    connection.close()
    return code


def wait_for_status(expected):
    deadline = time.monotonic() + 30
    while status() != expected:
        assert time.monotonic() < deadline
        time.sleep(0.001)


def register():
    wait_for_status(503)
    started = time.monotonic()
    elb.register_instances_with_load_balancer(LoadBalancerName="shop", Instances=instances)
    wait_for_status(200)
    elapsed = time.monotonic() - started
    elb.deregister_instances_from_load_balancer(LoadBalancerName="shop", Instances=instances)
    return elapsed


medians = {
    benchmark.__name__: statistics.median(benchmark() for _ in range(rounds)) * 1000
    for benchmark in (page, register)
}
print(json.dumps(medians))
