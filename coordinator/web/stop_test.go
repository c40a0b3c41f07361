// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"errors"
	"net"
	"net/http"
	"testing"

	"github.com/distorch/distorch/coordinator/endpoint"
)

// TestStoppedInOrder: a forward under way when the coordinator is ended is
// answered with what clients repeat, whatever the cause is called.
func TestStoppedInOrder(t *testing.T) {
	c := newCluster()
	s, err := New(Config{Clients: testClients(), BlobDir: t.TempDir(), Control: c, Forwards: c})
	if err != nil {
		t.Fatal(err)
	}
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancelCause(t.Context())
	c.onForward = func(ctx context.Context, _ int, _ *endpoint.Forward) error {
		stop(errors.New("stopped by signal: terminated"))
		<-ctx.Done()
		return context.Cause(ctx)
	}
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx, ln) }()
	defer http.DefaultClient.CloseIdleConnections()
	r := &rig{T: t, cluster: c, server: s, address: ln.Addr().String(), api: readAPI(t), client: http.DefaultClient}
	a := r.forward(map[string]string{"run": "r"})
	if e := a.failure(t); a.status != http.StatusServiceUnavailable || e.Code != CodeUnavailable || e.Message != "the coordinator is being stopped; retry when it is back, or use another coordinator" {
		t.Errorf("%d %+v", a.status, e)
	}
	if err := <-done; err != nil {
		t.Error(err)
	}
}
