// Plans a spec, applies it, and waits until every node runs it.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	hafleet "example.com/hafleet-client/gen/hafleet/v1"
)

func main() {
	if err := run(os.Getenv("ENDPOINT"), os.Getenv("IDENTITY"), os.Args[1]); err != nil {
		log.Fatal(err)
	}
}

func run(endpoint, identity, file string) error {
	spec, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	config, err := mutualTLS(identity)
	if err != nil {
		return err
	}
	connection, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(credentials.NewTLS(config)))
	if err != nil {
		return err
	}
	defer connection.Close()
	admin := hafleet.NewAdminClient(connection)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	plan, err := admin.PlanSpec(ctx, &hafleet.PlanSpecRequest{Spec: string(spec)})
	if err != nil {
		return err
	}
	for _, node := range plan.Nodes {
		fmt.Printf("%s: %s (%s)\n", node.NodeId, node.Change, node.Reason)
	}

	response, err := admin.ApplySpec(ctx, &hafleet.ApplySpecRequest{Spec: string(spec), Comment: "from Go"})
	if err != nil {
		return err
	}
	revision := response.Revision.Revision

	statuses, err := admin.WatchStatus(ctx, &hafleet.WatchStatusRequest{})
	if err != nil {
		return err
	}
	for {
		status, err := statuses.Recv()
		if err != nil {
			return err
		}
		if allNodesRun(status, revision) {
			fmt.Printf("%d nodes run %s\n", len(status.Nodes), revision)
			return nil
		}
	}
}

// allNodesRun reports whether every node runs the given revision.
func allNodesRun(status *hafleet.FleetStatus, revision string) bool {
	for _, node := range status.Nodes {
		if node.Apply.RunningRevision != revision {
			return false
		}
	}
	return true
}

// mutualTLS loads the client certificate and the fleet's root CA from an identity directory.
func mutualTLS(identity string) (*tls.Config, error) {
	certificate, err := tls.LoadX509KeyPair(filepath.Join(identity, "cert.pem"), filepath.Join(identity, "key.pem"))
	if err != nil {
		return nil, err
	}
	rootCA, err := os.ReadFile(filepath.Join(identity, "ca.pem"))
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(rootCA)
	return &tls.Config{Certificates: []tls.Certificate{certificate}, RootCAs: roots}, nil
}
