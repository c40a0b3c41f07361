// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"encoding/json"
	"encoding/pem"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// fakeKubernetesAPI is an API server of Kubernetes whose tokens say who shows them:
// account pod uid machine.
func fakeKubernetesAPI(t *testing.T, c *config.Config) {
	t.Helper()
	account := t.TempDir()
	var noted atomic.Bool // that there are several coordinators
	s := &httptest.Server{Listener: listen(t), Config: &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/api/v1/namespaces/apps/configmaps/ca" {
			noted.Store(noted.Load() || r.Method == http.MethodPatch)
			data := map[string]string{}
			if noted.Load() {
				data["several-coordinators"] = "true"
			}
			_ = json.NewEncoder(w).Encode(map[string]any{"data": data}) //nolint:errcheck // as below
			return
		}
		if r.URL.Path == "/apis/apps/v1/namespaces/apps/statefulsets/co/scale" {
			_, _ = w.Write([]byte(`{"spec":{"replicas":1}}`)) //nolint:errcheck // as below
			return
		}
		if r.URL.Path == "/api/v1/nodes" {
			drained, _ := os.ReadFile(filepath.Join(account, "drained")) //nolint:errcheck // there may be none
			http.ServeContent(w, r, "nodes.json", time.Time{}, strings.NewReader(`{"items":[{"metadata":{"name":"`+string(drained)+`"}}]}`))
			return
		}
		if strings.HasPrefix(r.URL.Path, "/api/v1/nodes/") { // it has every machine; the coordinator removes nodes of others
			_, _ = w.Write([]byte(`{"metadata":{"labels":{"topology.kubernetes.io/zone":"north","team":"paint"}}}`)) //nolint:errcheck // as below
			return
		}
		var asked struct{ Spec struct{ Token string } }
		if r.URL.Path != "/apis/authentication.k8s.io/v1/tokenreviews" || json.NewDecoder(r.Body).Decode(&asked) != nil {
			w.WriteHeader(http.StatusNotFound)
			return
		}
		who := strings.Fields(asked.Spec.Token)
		answer := map[string]any{"authenticated": false}
		if len(who) == 4 {
			answer = map[string]any{"authenticated": true, "audiences": []string{"distorch"}, "user": map[string]any{
				"username": "system:serviceaccount:apps:" + who[0],
				"extra": map[string][]string{
					"authentication.kubernetes.io/pod-name": {who[1]}, "authentication.kubernetes.io/pod-uid": {who[2]}, "authentication.kubernetes.io/node-name": {who[3]},
				},
			}}
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"status": answer}) //nolint:errcheck // the coordinator says what is missing
	})}}
	s.StartTLS()
	t.Cleanup(s.Close)
	write(t, filepath.Join(account, "token"), "own")
	write(t, filepath.Join(account, "namespace"), "apps")
	write(t, filepath.Join(account, "ca.crt"), string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw})))
	c.Kubernetes.API, c.Kubernetes.AccountDir = s.URL, account
	c.Kubernetes.ConfigMap = "ca"
	c.Kubernetes.Accounts = []string{"agent=apps/agent", "operator=apps/operator", "coordinator=apps/coordinator"}
}

func write(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// podConfig is what a pod has that shows a token.
func podConfig(t *testing.T, co *process, token string) *config.Config {
	t.Helper()
	c := testConfig(filepath.Join(t.TempDir(), "data"))
	c.Client.Coordinator = co.address
	c.Kubernetes.Join, c.Kubernetes.CAFile = true, co.dir.CAFile()
	c.Kubernetes.TokenFile = filepath.Join(t.TempDir(), "token")
	write(t, c.Kubernetes.TokenFile, token)
	return c
}

func startPod(t *testing.T, co *process, token string) *process {
	t.Helper()
	return startPodWith(t, co, token, rates)
}

type measuring = func(context.Context, engine.Session, tensor.DType) ([]measure.Rates, error)

func startPodWith(t *testing.T, co *process, token string, m measuring) *process {
	t.Helper()
	cfg := podConfig(t, co, token)
	dir := openDir(t, cfg.DataDir)
	p := start(t, "pod "+token, func(ctx context.Context, ready func(string)) error {
		if err := kubernetes.JoinByAccount(ctx, cfg, dir, identity.SlotNode, identity.RoleAgent, "", slog.New(slog.DiscardHandler)); err != nil {
			return err
		}
		return Agent{Config: cfg, Dir: dir, Version: "test", Log: slog.New(slog.DiscardHandler), Measure: m, Ready: ready}.Run(ctx)
	})
	p.dir = dir
	return p
}

// TestPodsMeasureOnce: the next pod on a machine knows what the one before measured there.
func TestPodsMeasureOnce(t *testing.T) { simulate(t, testPodsMeasureOnce) }

func testPodsMeasureOnce(t *testing.T) {
	c := testConfig(t.TempDir())
	fakeKubernetesAPI(t, c)
	co := startCoordinator(t, c)
	first := startPod(t, co, "agent agent-1 u1 m1")
	st := storeOf(t, co)
	for end := time.Now().Add(30 * time.Second); ; <-time.After(20 * time.Millisecond) {
		if _, err := store.Get(t.Context(), st, store.MeasuredKey("m1")); err == nil {
			break
		} else if time.Now().After(end) {
			t.Fatal(err)
		}
	}
	first.stop()
	startPodWith(t, co, "agent agent-2 u2 m1", func(context.Context, engine.Session, tensor.DType) ([]measure.Rates, error) {
		return nil, errors.New("it measures again")
	})
}

// TestPods: a pod joins by its service account, and the next one on its machine, with
// another key and address, is the same node: what is pinned there runs there again.
func TestPods(t *testing.T) { simulate(t, testPods) }

func testPods(t *testing.T) {
	c := testConfig(t.TempDir())
	fakeKubernetesAPI(t, c)
	co := startCoordinator(t, c)
	conn := operator(t, co)
	first := startPod(t, co, "agent agent-1 u1 m1.example.com")
	second := startPod(t, co, "agent agent-2 u2 m2.example.com")
	deploy(t, conn, &pb.Pin{Node: "m1.example.com", Blocks: 3}, &pb.Pin{Node: "m2.example.com", FirstBlock: 3, Blocks: 3})
	await(t, conn, "the pods' stages", ready)
	second.stop()
	third := startPod(t, co, "agent agent-3 u3 m2.example.com")
	id := func(p *process) string {
		creds, err := p.dir.Load(identity.SlotNode)
		if err != nil {
			t.Fatal(err)
		}
		return creds.Self().ID
	}
	now := await(t, conn, "the stage on the next pod", func(s *pb.DeploymentStatus) bool {
		return s.Ready && slices.ContainsFunc(s.GetPlan().GetStages(), func(st *pb.Stage) bool { return st.Node == id(third) })
	})
	if got := now.GetPlan().GetStages()[0].Node; got != id(first) {
		t.Errorf("the first stage moved to %s", got)
	}

	nodes, err := pb.NewControlClient(conn).ListNodes(t.Context(), &pb.ListNodesRequest{})
	if err != nil || len(nodes.Nodes) != 2 {
		t.Fatalf("%v, %v", nodes, err)
	}
	for _, n := range nodes.Nodes {
		if l := n.Record.Labels; l["topology.kubernetes.io/zone"] != "north" || l["team"] != "" {
			t.Errorf("node %s has the labels %v", n.Record.Name, l)
		}
	}

	for token, want := range map[string]string{
		"other pod u9 m9": "service account apps/other may not join as agent",
		"forged":          "Kubernetes rejects this pod's service account",
	} {
		cfg := podConfig(t, co, token)
		err := kubernetes.JoinByAccount(testContext(t), cfg, openDir(t, cfg.DataDir), identity.SlotNode, identity.RoleAgent, "", slog.New(slog.DiscardHandler))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", token, err, want)
		}
	}
	cfg := podConfig(t, co, "agent agent-9 u9 m9")
	err = kubernetes.JoinByAccount(testContext(t), cfg, openDir(t, cfg.DataDir), identity.SlotNode, identity.RoleAgent, "m1.example.com", slog.New(slog.DiscardHandler))
	if err == nil || !strings.Contains(err.Error(), "a pod on node m9 may be called m9") {
		t.Errorf("a pod took another machine's name: %v", err)
	}

	gone := func(_ context.Context, machine string) (bool, error) { return machine != "m2.example.com", nil }
	st := storeOf(t, co)
	if err := kubernetes.RemoveDeletedMachines(t.Context(), gone, st, slog.New(slog.DiscardHandler)); err != nil {
		t.Fatal(err)
	}
	if _, err := store.Get(t.Context(), st, store.PodKey("m2.example.com")); err != nil {
		t.Errorf("a node that runs was removed: %v", err)
	}
	third.stop()
	if err := kubernetes.RemoveDeletedMachines(t.Context(), gone, st, slog.New(slog.DiscardHandler)); err != nil {
		t.Fatal(err)
	}
	if _, err := store.Get(t.Context(), st, store.PodKey("m2.example.com")); !errors.Is(err, store.ErrNotFound) {
		t.Errorf("a node whose machine is gone is still there: %v", err)
	}
}

// storeOf reads the cluster's state as its coordinator does.
func storeOf(t *testing.T, co *process) *store.Store {
	t.Helper()
	creds, err := co.dir.Load(identity.SlotCoordinator)
	if err != nil {
		t.Fatal(err)
	}
	cluster, err := co.dir.Cluster()
	if err != nil {
		t.Fatal(err)
	}
	st, err := store.Open(testContext(t), store.Config{
		Endpoints: cluster.Etcd, TLS: creds.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}}),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = st.Close() })
	return st
}

// TestPeers: pods of a StatefulSet become coordinators of one cluster, and one whose data
// are gone begins no other.
func TestPeers(t *testing.T) {
	c := testConfig(t.TempDir())
	fakeKubernetesAPI(t, c)
	log := slog.New(slog.DiscardHandler)
	// joinPeers joins as the first or as the last pod of a StatefulSet.
	joinPeers := func(ctx context.Context, cfg *config.Config, dir identity.Dir, others []string, first bool) error {
		pod := *cfg
		pod.Coordinator.Advertise = []string{"127.0.0.1:1"}
		k := &pod.Kubernetes
		k.API, k.AccountDir, k.ConfigMap = c.Kubernetes.API, c.Kubernetes.AccountDir, c.Kubernetes.ConfigMap
		if k.Coordinators = slices.Concat(others, pod.Coordinator.Advertise); first {
			slices.Reverse(k.Coordinators)
		}
		return kubernetes.JoinPeers(ctx, &pod, dir, log)
	}
	co := startCoordinator(t, c)
	deaf := httptest.NewServer(nil) // speaks no TLS
	t.Cleanup(deaf.Close)
	nobody := []string{deaf.Listener.Addr().String()}
	cfg := podConfig(t, co, "coordinator co-1 u1 m1")
	dir := openDir(t, cfg.DataDir)
	if err := joinPeers(t.Context(), cfg, dir, nobody, true); err != nil {
		t.Errorf("the first one waits for others that never were: %v", err)
	}
	if _, err := dir.Cluster(); !errors.Is(err, identity.ErrNotJoined) {
		t.Fatalf("it is of a cluster already: %v", err)
	}

	if err := joinPeers(t.Context(), cfg, dir, []string{co.address}, false); err != nil {
		t.Fatal(err)
	}
	startCoordinator(t, cfg)
	awaitCoordinators(t, operator(t, co), func(r *pb.ListCoordinatorsResponse) bool { return len(r.Coordinators) == 2 })

	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if err := joinPeers(ctx, cfg, openDir(t, t.TempDir()), nobody, true); err == nil {
		t.Error("one whose data are gone begins a cluster beside that of the others")
	}
}

// TestScaledAway: of two coordinators that Kubernetes ends, the one that is to run no more
// leaves the other, which does not wait for it.
func TestScaledAway(t *testing.T) {
	first := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, first)
	cfg, drain := coordinatorConfig(t, conn), make(chan struct{})
	fakeKubernetesAPI(t, cfg)
	second := startCoordinator(t, cfg, func(c *Coordinator) { c.Drain, c.pod = drain, "co-1" })
	awaitCoordinators(t, conn, func(r *pb.ListCoordinatorsResponse) bool { return len(r.Coordinators) == 2 })
	close(drain)
	if err := <-second.done; err != nil {
		t.Error(err)
	}
	second.done <- nil
	awaitCoordinators(t, conn, func(r *pb.ListCoordinatorsResponse) bool { return len(r.Coordinators) == 1 })

	api, err := kubernetes.New(kubernetes.Config{Server: cfg.Kubernetes.API, Account: cfg.Kubernetes.AccountDir})
	if err != nil {
		t.Fatal(err)
	}
	for pod, want := range map[string]bool{"co-0": false, "co-1": true, "other-1": false, "machine": false} {
		if got, err := kubernetes.IsScaledDown(t.Context(), api, pod); err != nil || got != want {
			t.Errorf("%s: %v, %v", pod, got, err)
		}
	}
}

// TestKubectlDrain: what runs on a machine that Kubernetes drains moves, and the node gets
// stages again when the machine gets pods.
func TestKubectlDrain(t *testing.T) { simulate(t, testKubectlDrain) }

func testKubectlDrain(t *testing.T) {
	c := testConfig(t.TempDir())
	fakeKubernetesAPI(t, c)
	co := startCoordinator(t, c)
	conn := operator(t, co)
	startPod(t, co, "agent agent-1 u1 m1")
	startPod(t, co, "agent agent-2 u2 m2")
	deploy(t, conn)
	from := await(t, conn, "a deployment", ready).Plan.Stages[0].NodeName
	write(t, filepath.Join(c.Kubernetes.AccountDir, "drained"), from)
	await(t, conn, "the other machine to take it over", func(s *pb.DeploymentStatus) bool {
		return s.Ready && s.Plan.Stages[0].NodeName != from
	})
	control := pb.NewControlClient(conn)
	if _, err := control.Cordon(t.Context(), &pb.CordonRequest{Node: from, Lift: true}); err == nil || !strings.Contains(err.Error(), "kubectl uncordon") {
		t.Errorf("it was uncordoned here: %v", err)
	}
	write(t, filepath.Join(c.Kubernetes.AccountDir, "drained"), "")
	for end := time.Now().Add(time.Minute); ; <-time.After(500 * time.Millisecond) {
		all, err := control.ListNodes(t.Context(), &pb.ListNodesRequest{})
		if err == nil && !slices.ContainsFunc(all.Nodes, func(n *pb.NodeStatus) bool { return n.Draining }) {
			return
		}
		if time.Now().After(end) {
			t.Fatalf("it is drained still: %v, %v", all, err)
		}
	}
}
