// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// maxRegisterDelay is the longest time between two attempts to register a worker.
const maxRegisterDelay = 5 * time.Second

var errNotRunning = errors.New("ComfyUI is not running yet")

// Registrar registers the ComfyUI on an agent's host as a worker.
type Registrar struct {
	// Worker is the setting agent.comfy_worker: a port or IP:PORT. If it is empty, nothing is registered.
	Worker      string
	Credentials *identity.Credentials
	// Cluster returns the coordinators' current addresses.
	Cluster func() (identity.Cluster, error)
	// Address returns the agent's own address.
	Address func() string
	Log     *slog.Logger
}

// Run registers the worker as soon as it answers, and again when the agent's address changes.
// It logs each new reason for waiting once, and returns nil when ctx ends.
func (r Registrar) Run(ctx context.Context) error {
	if r.Worker == "" {
		return nil
	}
	if !strings.Contains(r.Worker, ":") {
		r.Worker = ":" + r.Worker
	}
	for retry, logged := (backoff.Retry{First: firstRetry, Max: maxRegisterDelay}), ""; retry.Wait(ctx); {
		address := r.Address()
		record, err := r.register(ctx)
		switch {
		case err == nil:
			r.Log.Info("this machine's ComfyUI is registered as a worker", "name", record.GetName(), "url", record.GetUrl())
			for logged = ""; r.Address() == address; {
				if !backoff.Sleep(ctx, maxRegisterDelay) {
					return nil
				}
			}
		case ctx.Err() != nil, err.Error() == logged:
		case errors.Is(err, errNotRunning):
			logged = err.Error()
			r.Log.Info("the local ComfyUI is not running yet; it will be registered as a worker when it starts with --listen", "address", r.Worker)
		default:
			logged = err.Error()
			r.Log.Warn("cannot register this machine's ComfyUI as a worker (agent.comfy_worker), retrying", "error", err)
		}
	}
	return nil
}

// register asks one coordinator after another, until one answers.
func (r Registrar) register(ctx context.Context) (*pb.ComfyWorkerRecord, error) {
	cluster, err := r.Cluster()
	if err != nil {
		return nil, err
	}
	problem := errors.New("no coordinator answers")
	for _, address := range cluster.Coordinators {
		answer, err := r.ask(ctx, address)
		switch code := status.Code(err); {
		case err == nil:
			return answer.GetRecord(), nil
		case code == codes.Unavailable, code == codes.DeadlineExceeded:
		case code == codes.FailedPrecondition:
			return nil, r.explainUnreachable(ctx, status.Convert(err).Message())
		default:
			return nil, errors.New(status.Convert(err).Message())
		}
	}
	return nil, problem
}

func (r Registrar) ask(ctx context.Context, address string) (*pb.RegisterWorkerResponse, error) {
	conn, err := network.NewClient(ctx, address, r.Credentials.ClientCredentials(identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}}))
	if err != nil {
		return nil, err
	}
	defer conn.Close() //nolint:errcheck // nothing is in flight
	ctx, cancel := context.WithTimeout(ctx, 3*probeTimeout)
	defer cancel()
	return pb.NewDispatcherClient(conn).RegisterWorker(ctx, &pb.RegisterWorkerRequest{Url: "http://" + r.Worker})
}

// explainUnreachable finds out on this host why the coordinator does not reach the worker.
func (r Registrar) explainUnreachable(ctx context.Context, reason string) error {
	_, port, _ := net.SplitHostPort(r.Worker)   //nolint:errcheck // the configuration is validated
	own, _, _ := net.SplitHostPort(r.Address()) //nolint:errcheck // an empty host is this machine too
	switch {
	case acceptsConnections(ctx, own, port):
		return fmt.Errorf("%s; the port is open on this machine, so check that it is ComfyUI's and that other machines may connect to it", reason)
	case acceptsConnections(ctx, "127.0.0.1", port):
		return fmt.Errorf("ComfyUI listens on 127.0.0.1:%s only, so the coordinator cannot reach it; start ComfyUI with --listen", port)
	}
	return errNotRunning
}

func acceptsConnections(ctx context.Context, host, port string) bool {
	conn, err := network.Dialer{Timeout: time.Second}.DialContext(ctx, "tcp", net.JoinHostPort(host, port))
	return err == nil && conn.Close() == nil
}
