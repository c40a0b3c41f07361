// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/pausefile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/test/support/comfyworker"
	"github.com/distorch/distorch/transport/identity"
)

func TestWorkerURLs(t *testing.T) {
	hosts := []netip.Addr{netip.MustParseAddr("192.0.2.7"), netip.MustParseAddr("::1")}
	for requested, c := range map[string]struct {
		want []string
		code codes.Code
	}{
		"http://:8188":                {want: []string{"http://192.0.2.7:8188", "http://[::1]:8188"}},
		"http://192.0.2.7:8188/a?b=c": {want: []string{"http://192.0.2.7:8188"}},
		"http://192.0.2.8:8188":       {code: codes.PermissionDenied},
		"http://den.example:8188":     {code: codes.PermissionDenied},
		"http://192.0.2.7":            {code: codes.InvalidArgument},
		"http://:70000":               {code: codes.InvalidArgument},
	} {
		if got, err := workerURLs(requested, hosts); !slices.Equal(got, c.want) || status.Code(err) != c.code {
			t.Errorf("%s: %v, %v", requested, got, err)
		}
	}
}

func TestAgentReplacesOnlyItsOwnWorker(t *testing.T) {
	c := newTestCluster(t)
	byOperator, _ := c.addWorker()
	m := c.start("first", withoutAPI)
	register := func(creds *identity.Credentials, w *comfyworker.Worker) (*pb.ComfyWorkerRecord, error) {
		_, port, _ := net.SplitHostPort(w.Address())
		answer, err := m.client(creds).RegisterWorker(t.Context(), &pb.RegisterWorkerRequest{Url: "http://:" + port})
		return answer.GetRecord(), err
	}
	first, second := must(comfyworker.Start(comfyworker.Config{})), must(comfyworker.Start(comfyworker.Config{}))
	defer first.Kill()
	defer second.Kill()

	if _, err := register(c.identity(identity.RoleAgent, "den"), first); status.Code(err) != codes.AlreadyExists {
		t.Errorf("under the name of an operator's worker: %v", err)
	}
	if _, err := register(c.identity(identity.RoleOperator, "ada"), first); status.Code(err) != codes.PermissionDenied {
		t.Errorf("as an operator: %v", err)
	}
	attic := c.identity(identity.RoleAgent, "attic")
	if got := must(register(attic, byOperator)); got.GetName() != "den" || got.GetNode() != "" {
		t.Errorf("a ComfyUI that an operator has registered became %v", got)
	}
	must(register(attic, first))
	must(register(attic, second))
	all := must(store.List(t.Context(), c.store, store.ComfyWorkers())).Entries
	if len(all) != 2 || all[0].Value.GetUrl() != second.URL() || all[0].Value.GetNode() != attic.Self().ID || all[1].Value.GetUrl() != byOperator.URL() {
		t.Errorf("workers: %v", all)
	}
}

func TestWorkerOfAPausedNodeGetsNoPrompt(t *testing.T) {
	c := newTestCluster(t)
	w, release := c.addWorker()
	release()
	id := c.identity(identity.RoleAgent, "den").Self().ID
	added := must(store.List(t.Context(), c.store, store.ComfyWorkers())).Entries[0]
	must(store.Update(t.Context(), c.store, store.ComfyWorkerKey("den"), &pb.ComfyWorkerRecord{Name: "den", Url: w.URL(), Node: id}, added.Revision))
	node := &pb.NodeRecord{Id: id, Pause: &pb.NodePause{Cause: pausefile.CauseOwner}}
	revision := must(store.Create(t.Context(), c.store, store.NodeKey(id), node))

	m := c.start("first").awaitWorker()
	prompt := m.submit()
	if all, _ := m.currentRoute().term.pool.Workers(); !all[0].Closing || all[0].Leased {
		t.Fatalf("during the pause: %+v", all[0])
	}
	node.Pause.Cause = pausefile.CauseComfyUI
	must(store.Update(t.Context(), c.store, store.NodeKey(id), node, revision))
	m.awaitSuccess(prompt)
}

func TestRegistrarExplainsAnUnreachableWorker(t *testing.T) {
	ln := must(net.Listen("tcp4", "127.0.0.1:0"))
	defer ln.Close()
	_, port, _ := net.SplitHostPort(ln.Addr().String())
	explain := func(own string) error {
		return Registrar{Worker: ":" + port, Address: func() string { return own }, Log: slog.New(slog.DiscardHandler)}.explainUnreachable(t.Context(), "refused")
	}
	for own, want := range map[string]string{"[::1]:7800": "start ComfyUI with --listen", "127.0.0.1:7800": "the port is open on this machine"} {
		if err := explain(own); !strings.Contains(err.Error(), want) {
			t.Errorf("an agent at %s: %v, want %q", own, err, want)
		}
	}
	ln.Close()
	if err := explain("127.0.0.1:7800"); !errors.Is(err, errNotRunning) {
		t.Errorf("with a closed port: %v", err)
	}
}
