"""Tests the ELB-compatible API with EC2 instances, through boto3 and its waiters."""

import collections
import http.server
import inspect
import os
import threading
import time
import urllib.request

import boto3
from botocore.exceptions import ClientError

# The seconds to wait for the fleet to converge, on a machine that is busy with other tests.
TIMEOUT = 60

elb = boto3.client("elb")
# The mock EC2 accepts any credentials.
mock_ec2 = {"endpoint_url": os.environ["CLOUD"], "aws_access_key_id": "AKIAHAFLEETTESTS0000", "aws_secret_access_key": "x"}
ec2, autoscaling = boto3.client("ec2", **mock_ec2), boto3.client("autoscaling", **mock_ec2)
node = os.environ["NODE"]
slow_received, release_slow = threading.Event(), threading.Event()


class InstanceHandler(http.server.BaseHTTPRequestHandler):
    """Responds with the local address of the connection. Requests for /slow block until `release_slow` is set."""

    def do_GET(self):
        if self.path == "/slow":
            slow_received.set()
            release_slow.wait(TIMEOUT)
        body = self.request.getsockname()[0].encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("0.0.0.0", 8101), InstanceHandler)
threading.Thread(target=server.serve_forever, daemon=True).start()


def wait_until(condition):
    """Polls until `condition` is true, or fails after the timeout."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, inspect.getsource(condition).strip()
        time.sleep(0.1)


def serving_ips():
    """Returns the addresses of the instances that respond to twelve requests. A failed request adds None."""
    responses = collections.Counter()
    for _ in range(12):
        try:
            with urllib.request.urlopen(f"http://{node}:8080/", timeout=10) as response:
                responses[response.read().decode()] += 1
        except OSError:
            responses[None] += 1
    return set(responses)


def health(*ids):
    """Returns the state and description of each instance, by ID."""
    requested = [{"InstanceId": id} for id in ids]
    states = elb.describe_instance_health(LoadBalancerName="shop", Instances=requested)["InstanceStates"]
    return {state["InstanceId"]: (state["State"], state["Description"]) for state in states}


def instances(*ids):
    return {"LoadBalancerName": "shop", "Instances": [{"InstanceId": id} for id in ids]}


def launch_instance(subnet):
    image = ec2.describe_images(Owners=["amazon"])["Images"][0]["ImageId"]
    launched = ec2.run_instances(ImageId=image, MinCount=1, MaxCount=1, SubnetId=subnet["SubnetId"])["Instances"][0]
    return launched["InstanceId"], launched["PrivateIpAddress"]


NOT_REGISTERED = ("OutOfService", "Instance is not currently registered with the LoadBalancer.")
ZONE_DISABLED = (
    "OutOfService",
    "Instance is in the EC2 Availability Zone for which LoadBalancer is not configured to route traffic to.",
)

subnets = ec2.describe_subnets()["Subnets"]
first_subnet = subnets[0]
second_subnet = next(subnet for subnet in subnets if subnet["AvailabilityZone"] != first_subnet["AvailabilityZone"])
(first, first_ip), (second, second_ip) = launch_instance(first_subnet), launch_instance(second_subnet)
listener = {"Protocol": "HTTP", "LoadBalancerPort": 8080, "InstancePort": 8101}
elb.create_load_balancer(LoadBalancerName="shop", Listeners=[listener], AvailabilityZones=["anywhere"])
check = {"Target": "HTTP:8101/", "Interval": 5, "Timeout": 4, "UnhealthyThreshold": 2, "HealthyThreshold": 2}
elb.configure_health_check(LoadBalancerName="shop", HealthCheck=check)

# An ID that is unknown to EC2 is rejected.
try:
    elb.register_instances_with_load_balancer(**instances(first, "i-0123456789abcdef0"))
    raise AssertionError("a nonexistent instance was registered")
except ClientError as error:
    assert error.response["Error"]["Code"] == "InvalidInstance", error
elb.register_instances_with_load_balancer(**instances(first, second))
elb.get_waiter("instance_in_service").wait(LoadBalancerName="shop", WaiterConfig={"Delay": 1, "MaxAttempts": TIMEOUT})
wait_until(lambda: serving_ips() == {first_ip, second_ip})

# Instances in a disabled zone or a detached subnet get no traffic until the change is reverted.
zones = {"LoadBalancerName": "shop", "AvailabilityZones": [second_subnet["AvailabilityZone"]]}
elb.disable_availability_zones_for_load_balancer(**zones)
wait_until(lambda: serving_ips() == {first_ip})
wait_until(lambda: health(second)[second] == ZONE_DISABLED)
elb.enable_availability_zones_for_load_balancer(**zones)
wait_until(lambda: serving_ips() == {first_ip, second_ip})
elb.detach_load_balancer_from_subnets(LoadBalancerName="shop", Subnets=[first_subnet["SubnetId"]])
wait_until(lambda: serving_ips() == {second_ip})
wait_until(lambda: health(first)[first] == ZONE_DISABLED)
elb.attach_load_balancer_to_subnets(LoadBalancerName="shop", Subnets=[first_subnet["SubnetId"]])
wait_until(lambda: serving_ips() == {first_ip, second_ip})

# Deregistration completes only after the last in-flight request.
elb.deregister_instances_from_load_balancer(**instances(second))
wait_until(lambda: serving_ips() == {first_ip})
responses = []


def send_slow_request():
    with urllib.request.urlopen(f"http://{node}:8080/slow", timeout=TIMEOUT) as response:
        responses.append(response.status)


slow_client = threading.Thread(target=send_slow_request)
slow_client.start()
assert slow_received.wait(TIMEOUT)
elb.register_instances_with_load_balancer(**instances(second))
wait_until(lambda: second_ip in serving_ips())
elb.deregister_instances_from_load_balancer(**instances(first))
wait_until(lambda: serving_ips() == {second_ip})
assert health(first)[first] == ("InService", "Instance deregistration currently in progress.")
assert not responses
release_slow.set()
elb.get_waiter("instance_deregistered").wait(**instances(first), WaiterConfig={"Delay": 1, "MaxAttempts": TIMEOUT})
slow_client.join()
assert responses == [200] and health(first)[first] == NOT_REGISTERED
try:
    health("i-0123456789abcdef0")
    raise AssertionError("health was reported for an instance that was never registered")
except ClientError as error:
    assert error.response["Error"]["Code"] == "InvalidInstance", error

# The health description reports the EC2 state of an unavailable instance.
elb.register_instances_with_load_balancer(**instances(first))
wait_until(lambda: serving_ips() == {first_ip, second_ip})
ec2.stop_instances(InstanceIds=[second])
wait_until(lambda: health(second)[second] == ("OutOfService", "Instance is in stopped state."))
ec2.terminate_instances(InstanceIds=[second])
wait_until(lambda: health(second)[second] == ("OutOfService", "Instance is in terminated state."))
elb.deregister_instances_from_load_balancer(**instances(first, second))

# A member of an Auto Scaling group can be deregistered and registered again.
image = ec2.describe_images(Owners=["amazon"])["Images"][0]["ImageId"]
autoscaling.create_launch_configuration(LaunchConfigurationName="web", ImageId=image, InstanceType="t3.micro")
autoscaling.create_auto_scaling_group(
    AutoScalingGroupName="web", LaunchConfigurationName="web", MinSize=0, MaxSize=2, DesiredCapacity=2,
    VPCZoneIdentifier=first_subnet["SubnetId"],
)
members = autoscaling.describe_auto_scaling_groups(AutoScalingGroupNames=["web"])["AutoScalingGroups"][0]["Instances"]
ids = [member["InstanceId"] for member in members]
reservations = ec2.describe_instances(InstanceIds=ids)["Reservations"]
ips = {instance["InstanceId"]: instance["PrivateIpAddress"] for reservation in reservations for instance in reservation["Instances"]}
elb.add_tags(LoadBalancerNames=["shop"], Tags=[{"Key": "hafleet:auto-scaling-group", "Value": "web"}])
wait_until(lambda: serving_ips() == set(ips.values()))
remaining = elb.deregister_instances_from_load_balancer(**instances(ids[0]))["Instances"]
assert remaining == [{"InstanceId": ids[1]}], remaining
wait_until(lambda: serving_ips() == {ips[ids[1]]})
wait_until(lambda: health(ids[0])[ids[0]] == NOT_REGISTERED)
registered = elb.register_instances_with_load_balancer(**instances(ids[0]))["Instances"]
assert len(registered) == 2, registered
wait_until(lambda: serving_ips() == set(ips.values()))
elb.delete_load_balancer(LoadBalancerName="shop")
