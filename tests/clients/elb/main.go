// Tests the ELB-compatible API with the AWS SDK for Go, using the calls that controllers make. The argument is the agent's URL.
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	elb "github.com/aws/aws-sdk-go-v2/service/elasticloadbalancing"
	"github.com/aws/aws-sdk-go-v2/service/elasticloadbalancing/types"
)

func expect(step string, err error) {
	if err != nil {
		log.Fatalf("%s: %v", step, err)
	}
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	client := elb.New(elb.Options{
		BaseEndpoint: aws.String(os.Args[1]),
		Region:       "eu-west-1",
		Credentials: aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
			return aws.Credentials{
				AccessKeyID:     os.Getenv("AWS_ACCESS_KEY_ID"),
				SecretAccessKey: os.Getenv("AWS_SECRET_ACCESS_KEY"),
			}, nil
		}),
	})
	name := aws.String("by-go")
	describe := &elb.DescribeLoadBalancersInput{LoadBalancerNames: []string{*name}}
	_, err := client.DescribeLoadBalancers(ctx, describe)
	var missing *types.AccessPointNotFoundException
	if !errors.As(err, &missing) {
		log.Fatalf("expected a not-found error for a missing load balancer, got: %v", err)
	}

	listeners := []types.Listener{{
		Protocol: aws.String("http"), LoadBalancerPort: 8089, InstancePort: aws.Int32(9000), SSLCertificateId: aws.String(""),
	}}
	created, err := client.CreateLoadBalancer(ctx, &elb.CreateLoadBalancerInput{
		LoadBalancerName: name, Listeners: listeners, AvailabilityZones: []string{"eu-west-1a"},
	})
	expect("create", err)
	_, err = client.CreateLoadBalancerListeners(ctx, &elb.CreateLoadBalancerListenersInput{
		LoadBalancerName: name, Listeners: listeners,
	})
	expect("repeat create listeners", err)
	check := types.HealthCheck{
		Target: aws.String("HTTP:9000/healthz"), Interval: aws.Int32(5), Timeout: aws.Int32(2),
		HealthyThreshold: aws.Int32(2), UnhealthyThreshold: aws.Int32(2),
	}
	_, err = client.ConfigureHealthCheck(ctx, &elb.ConfigureHealthCheckInput{LoadBalancerName: name, HealthCheck: &check})
	expect("health check", err)
	// Omitting the timeout keeps its current value.
	_, err = client.ModifyLoadBalancerAttributes(ctx, &elb.ModifyLoadBalancerAttributesInput{
		LoadBalancerName:       name,
		LoadBalancerAttributes: &types.LoadBalancerAttributes{ConnectionDraining: &types.ConnectionDraining{Enabled: false}},
	})
	expect("attributes", err)
	instances := []types.Instance{{InstanceId: aws.String("site1")}}
	_, err = client.RegisterInstancesWithLoadBalancer(ctx, &elb.RegisterInstancesWithLoadBalancerInput{
		LoadBalancerName: name, Instances: instances,
	})
	expect("register", err)
	health := &elb.DescribeInstanceHealthInput{LoadBalancerName: name, Instances: instances}
	inService := elb.NewInstanceInServiceWaiter(client, func(options *elb.InstanceInServiceWaiterOptions) {
		options.MinDelay, options.MaxDelay = time.Second, time.Second
	})
	expect("in service", inService.Wait(ctx, health, time.Minute))

	described, err := client.DescribeLoadBalancers(ctx, describe)
	expect("describe", err)
	balancer := described.LoadBalancerDescriptions[0]
	if *balancer.DNSName != *created.DNSName || *balancer.HealthCheck.Target != *check.Target || balancer.VPCId != nil ||
		balancer.CanonicalHostedZoneNameID == nil || balancer.SourceSecurityGroup == nil ||
		balancer.ListenerDescriptions[0].Listener.SSLCertificateId != nil {
		log.Fatalf("the description differs from the requested settings: %+v", balancer)
	}
	_, err = client.SetLoadBalancerPoliciesOfListener(ctx, &elb.SetLoadBalancerPoliciesOfListenerInput{
		LoadBalancerName: name, LoadBalancerPort: 8089, PolicyNames: []string{},
	})
	expect("no policies", err)

	_, err = client.DeregisterInstancesFromLoadBalancer(ctx, &elb.DeregisterInstancesFromLoadBalancerInput{
		LoadBalancerName: name, Instances: instances,
	})
	expect("deregister", err)
	deregistered := elb.NewInstanceDeregisteredWaiter(client, func(options *elb.InstanceDeregisteredWaiterOptions) {
		options.MinDelay, options.MaxDelay = time.Second, time.Second
	})
	expect("deregistered", deregistered.Wait(ctx, health, time.Minute))
	for range 2 {
		_, err = client.DeleteLoadBalancer(ctx, &elb.DeleteLoadBalancerInput{LoadBalancerName: name})
		expect("delete", err)
	}
	log.Print("created, used and deleted a load balancer")
}
