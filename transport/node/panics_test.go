// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package node

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/panics"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/memnet"
)

// nilService panics in every method.
type nilService struct{ pb.StageServiceServer }

func TestHandlerPanics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, crashes := network.With(t.Context(), new(memnet.Network)), make(chan error, 3)
		guard := &panics.Guard{Log: slog.New(slog.DiscardHandler), Process: "node den", Crash: func(err error) { crashes <- err }}
		server := grpc.NewServer(recoverPanics(ctx, guard))
		pb.RegisterStageServiceServer(server, nilService{})
		ln, err := network.ListenConfig{}.Listen(ctx, "tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		go server.Serve(ln)
		defer server.Stop()
		conn, err := network.NewClient(ctx, ln.Addr().String(), insecure.NewCredentials())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		expect := func(err error, method string, restarts int) {
			t.Helper()
			backoff.Sleep(ctx, time.Minute)
			if status.Code(err) != codes.Internal || !strings.Contains(err.Error(), "node den had an internal error in "+method) || len(crashes) != restarts {
				t.Errorf("%s: %d restarts after %v", method, len(crashes), err)
			}
		}
		client := pb.NewStageServiceClient(conn)
		_, err = client.Stats(ctx, nil)
		expect(err, pb.StageService_Stats_FullMethodName, 0)
		stream, err := client.Drive(ctx)
		if err == nil {
			_, err = stream.Recv()
		}
		expect(err, pb.StageService_Drive_FullMethodName, 1)
	})
}
