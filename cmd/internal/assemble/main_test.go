// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"net"
	"os"
	"runtime/debug"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/test/support/memnet"
)

// suite is the PyTorch worker that the rigs of TestScenariosOnPyTorch share.
var suite torchtest.Suite

// closing ends the worker after the tests.
type closing struct{ m *testing.M }

func (c closing) Run() int {
	defer suite.Close()
	return c.m.Run()
}

func TestMain(m *testing.M) {
	if guestMain() || childMain() {
		return
	}
	os.Setenv(config.TestRatesEnv, "fixed")
	debug.SetGCPercent(400) // the heap is small, and collecting took a tenth of the CPU time
	// memberlist's Shutdown does not wait for a probe that waits for its answer.
	goleak.VerifyTestMain(closing{m}, goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probe"))
}

// networks maps the name of each running simulation to its in-memory network.
var networks sync.Map

// simulate runs a test in parallel with others, in virtual time and on an in-memory network.
// Computing takes no time there, and time passes only while every goroutine waits.
//
// The test cannot start processes, call t.Run (use phase), or run several coordinators, because
// etcd's members dial each other on real sockets. Such a test runs in real time, and
// not in parallel: simulations keep all cores busy, and the product's timeouts would expire.
func simulate(t *testing.T, test func(t *testing.T)) {
	t.Parallel()
	if onPyTorch(t) { // waiting for the worker process would stop the virtual clock
		test(t)
		return
	}
	synctest.Test(t, func(t *testing.T) {
		networks.Store(t.Name(), new(memnet.Network))
		t.Cleanup(func() {
			networks.Delete(t.Name())
			time.Sleep(time.Minute) // memberlist's timers outlive its Shutdown
		})
		test(t)
	})
}

// phase runs one named part of a simulated test.
func phase(t *testing.T, name string, run func(t *testing.T)) {
	t.Helper()
	t.Log("phase:", name)
	run(t)
}

// onNetwork returns a context that selects the test's network.
func onNetwork(ctx context.Context, t testing.TB) context.Context {
	if n, ok := networks.Load(t.Name()); ok {
		return network.With(ctx, n.(network.Network))
	}
	return ctx
}

// testContext is t.Context for calls that listen or dial.
func testContext(t testing.TB) context.Context { return onNetwork(t.Context(), t) }

// listen opens a port on the test's network.
func listen(t testing.TB) net.Listener {
	t.Helper()
	ln, err := network.ListenConfig{}.Listen(testContext(t), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = ln.Close() })
	return ln
}

// closedPort returns an address that refuses connections.
func closedPort(t testing.TB) string {
	t.Helper()
	ln := listen(t)
	defer ln.Close()
	return ln.Addr().String()
}

// onPyTorch reports whether the test's agents compute with PyTorch instead of the native engine.
func onPyTorch(t testing.TB) bool { return strings.HasPrefix(t.Name(), "TestScenariosOnPyTorch/") }

// plainClass is the numerics class of the test's engine on one thread, without the dtype.
func plainClass(t testing.TB) string {
	t.Helper()
	if !onPyTorch(t) {
		return "native/1"
	}
	return strings.Replace(strings.Replace(class(t, suite.Engine(t, 0), "bf16"), "/bf16", "", 1), "/t2", "/t1", 1)
}
