// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/ha"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// startAnotherCoordinator starts a coordinator that joins those there are.
func startAnotherCoordinator(t *testing.T, by *grpc.ClientConn) *process {
	t.Helper()
	return startCoordinator(t, coordinatorConfig(t, by))
}

// coordinatorConfig is that of a coordinator which has joined those there are.
func coordinatorConfig(t *testing.T, by *grpc.ClientConn) *config.Config {
	t.Helper()
	cfg := testConfig(t.TempDir())
	res, err := pb.NewControlClient(by).CreateToken(t.Context(), &pb.CreateTokenRequest{Coordinator: true})
	if err != nil {
		t.Fatal(err)
	}
	if err := ha.Join(t.Context(), openDir(t, cfg.DataDir), res.Token, false); err != nil {
		t.Fatal(err)
	}
	return cfg
}

// awaitCoordinators polls the list until ok says yes.
func awaitCoordinators(t *testing.T, conn *grpc.ClientConn, ok func(*pb.ListCoordinatorsResponse) bool) *pb.ListCoordinatorsResponse {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for {
		res, err := pb.NewCoordinatorsClient(conn).ListCoordinators(ctx, &pb.ListCoordinatorsRequest{})
		if ctx.Err() != nil {
			t.Fatalf("the coordinators are %v, %v", res, err)
		}
		if err == nil && ok(res) {
			return res
		}
		<-tick.C
	}
}

// beginNamedRun begins a picture that has a name, and returns what runs a forward of it.
func beginNamedRun(t *testing.T, conn *grpc.ClientConn, name string) func() ([]byte, error) {
	t.Helper()
	ep := pb.NewEndpointClient(conn)
	run, err := ep.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "demo", Dims: demoDims, Name: name})
	if err != nil {
		t.Fatal(err)
	}
	cond, step := request(t, "large red circle on blue")
	put, err := ep.PutConditioning(t.Context(), &pb.PutConditioningRequest{Run: run.Run, Tensors: cond})
	if err != nil {
		t.Fatal(err)
	}
	return func() ([]byte, error) {
		res, err := ep.Forward(t.Context(), &pb.ForwardRequest{Run: run.Run, Conditioning: put.Digest, Tensors: step})
		return res.GetOut().GetData(), err
	}
}

// One that was removed does not take its seat again when it starts.
func TestRemovedKeepsOut(t *testing.T) { simulate(t, testRemovedKeepsOut) }

func testRemovedKeepsOut(t *testing.T) {
	cfg := testConfig(t.TempDir())
	c := Coordinator{Config: cfg, Dir: openDir(t, cfg.DataDir), Version: "test", Log: slog.New(slog.DiscardHandler), Volatile: true}
	ca, creds, err := c.identities(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	k, err := ha.NewMembership(c.Dir, creds, c.Log)
	if err != nil {
		t.Fatal(err)
	}
	_, st, stop, err := c.state(testContext(t), ca, k)
	t.Cleanup(func() {
		if err := stop(); err != nil {
			t.Error(err)
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	own := &pb.CoordinatorRecord{Id: creds.Self().ID, Name: "a", Addresses: []string{"a:7801"}}
	if err := k.Register(t.Context(), st, own); err != nil {
		t.Fatal(err)
	}
	if _, err := store.Put(t.Context(), st, store.RemovedKey(creds.Self().ID), &pb.RemovedRecord{Name: "a"}); err != nil {
		t.Fatal(err)
	}
	if err := k.Register(t.Context(), st, own); !errors.Is(err, store.ErrRemoved) {
		t.Errorf("got %v", err)
	}
}

// Any of three coordinators serves, and the loss of one is none.
func TestThreeCoordinators(t *testing.T) {
	first := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, first)
	nodeToken := token(t, conn)
	refused := openDir(t, t.TempDir())
	if err := ha.Join(t.Context(), refused, nodeToken, false); err == nil {
		t.Error("a node's token made a coordinator")
	}
	if _, err := os.Stat(filepath.Join(refused.Path(), backup.OthersFile)); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("it knows other coordinators: %v", err)
	}
	second := startAnotherCoordinator(t, conn)
	if all := awaitCoordinators(t, conn, func(r *pb.ListCoordinatorsResponse) bool { return len(r.Coordinators) == 2 }); all.Coordinators[1].Votes {
		t.Error("the second of two votes: the loss of either would stop both")
	}
	third := startAnotherCoordinator(t, operator(t, second))
	startAgent(t, "a", nodeToken, t.TempDir())
	deploy(t, operator(t, third))
	await(t, operator(t, second), "the deployment", ready)
	want, _, err := runForward(t, operator(t, third))
	if err != nil {
		t.Fatal(err)
	}
	all := awaitCoordinators(t, conn, func(r *pb.ListCoordinatorsResponse) bool { return r.MayFail == 1 })

	// A stage takes one coordinator at a time: the others hand their forwards on.
	var clients errgroup.Group
	for i, co := range []*process{first, second, third} {
		step := beginNamedRun(t, operator(t, co), fmt.Sprint("picture ", i))
		clients.Go(func() error {
			for range 3 {
				if got, err := step(); err != nil || string(got) != string(want) {
					return fmt.Errorf("coordinator %d gives another picture, %w", i, err)
				}
			}
			return nil
		})
	}
	if err := clients.Wait(); err != nil {
		t.Error(err)
	}

	first.stop()
	conn = operator(t, second)
	if got, _, err := runForward(t, conn); err != nil || string(got) != string(want) {
		t.Errorf("without the first coordinator a picture is another, %v", err)
	}
	awaitCoordinators(t, conn, func(r *pb.ListCoordinatorsResponse) bool { return r.Coordinators[1].Leads || r.Coordinators[2].Leads })
	if _, err := pb.NewCoordinatorsClient(conn).RemoveCoordinator(t.Context(), &pb.RemoveCoordinatorRequest{Name: all.Coordinators[0].Record.Addresses[0]}); err != nil {
		t.Fatal(err)
	}
	fourth := startAnotherCoordinator(t, conn)
	awaitCoordinators(t, operator(t, fourth), func(r *pb.ListCoordinatorsResponse) bool { return len(r.Coordinators) == 3 && r.MayFail == 1 })

	// One that is removed while it runs ends and says so.
	gone := all.Coordinators[2].Record.Id
	if _, err := pb.NewCoordinatorsClient(conn).RemoveCoordinator(t.Context(), &pb.RemoveCoordinatorRequest{Name: gone}); err != nil {
		t.Fatal(err)
	}
	select {
	case err := <-third.done:
		if !errors.Is(err, store.ErrRemoved) {
			t.Errorf("a removed coordinator ended with %v", err)
		}
		third.done <- nil
	case <-time.After(time.Minute):
		t.Error("a removed coordinator runs on")
	}
}
