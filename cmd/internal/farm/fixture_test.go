// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/test/support/comfyworker"
	"github.com/distorch/distorch/transport/identity"
)

const testPrompt = `{"client_id": "tab", "prompt": {
 "1": {"class_type": "EmptyImage", "inputs": {"width": 16, "height": 8, "batch_size": 1, "color": 0}},
 "9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "here"}}}}`

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !ok(); backoff.Sleep(t.Context(), 20*time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

// sharedFolder stands for a bucket.
type sharedFolder struct{ blobstore.Store }

func (sharedFolder) IsShared() bool { return true }

// testCluster is a CA and an etcd.
type testCluster struct {
	t      *testing.T
	ca     *identity.CA
	dir    identity.Dir
	etcd   string
	store  *store.Store
	bucket blobstore.Store
}

func newTestCluster(t *testing.T) *testCluster {
	t.Helper()
	t.Parallel()
	c := &testCluster{t: t, dir: must(identity.OpenDir(filepath.Join(t.TempDir(), "data"))), bucket: sharedFolder{must(blobstore.OpenFolder(t.TempDir()))}}
	c.ca = must(c.dir.InitCluster(time.Now()))
	must(c.dir.Ensure(c.ca, identity.SlotEtcd, identity.Subject{Role: identity.RoleEtcd, Name: "etcd"}, time.Now()))
	etcd := must(store.StartEmbedded(t.Context(), store.EmbeddedConfig{
		Dir: filepath.Join(c.dir.Path(), "etcd"), Address: "127.0.0.1:0", PeerAddress: "127.0.0.1:0", Cluster: c.ca.Cluster(), Volatile: true,
		CertFile: c.dir.CertFile(identity.SlotEtcd), KeyFile: c.dir.KeyFile(identity.SlotEtcd), CAFile: c.dir.CAFile(),
	}))
	t.Cleanup(func() { etcd.Close() })
	c.etcd = etcd.Address()
	c.store = c.openStore(c.identity(identity.RoleCoordinator, "test"), c.etcd)
	return c
}

func (c *testCluster) identity(role identity.Role, name string) *identity.Credentials {
	dir := must(identity.OpenDir(filepath.Join(c.t.TempDir(), "data")))
	return must(dir.Ensure(c.ca, identity.SlotNode, identity.Subject{Role: role, Name: name}, time.Now()))
}

func (c *testCluster) openStore(creds *identity.Credentials, address string) *store.Store {
	tls := creds.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}})
	st := must(store.Open(c.t.Context(), store.Config{Endpoints: []string{"https://" + address}, TLS: tls, Timeout: 30 * time.Second}))
	c.t.Cleanup(func() { st.Close() })
	return st
}

// addWorker registers a worker whose prompts run until release is called.
func (c *testCluster) addWorker() (w *comfyworker.Worker, release func()) {
	held := make(chan struct{})
	w = must(comfyworker.Start(comfyworker.Config{Node: func(ctx context.Context, _ comfyworker.Node, _ int) error {
		select {
		case <-held:
		case <-ctx.Done():
		}
		return ctx.Err()
	}}))
	c.t.Cleanup(w.Kill)
	must(store.Create(c.t.Context(), c.store, store.ComfyWorkerKey("den"), &pb.ComfyWorkerRecord{Name: "den", Url: w.URL()}))
	return w, sync.OnceFunc(func() { close(held) })
}

// link is a TCP proxy that passes no data while its mutex is locked.
type link struct{ sync.RWMutex }

func (l *link) listen(t *testing.T, to string) (address string) {
	t.Helper()
	ln := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { ln.Close() })
	go func() {
		for {
			near, err := ln.Accept()
			if err != nil {
				return
			}
			far, err := net.Dial("tcp", to)
			if err != nil {
				near.Close()
				continue
			}
			go l.pass(near, far)
			go l.pass(far, near)
		}
	}()
	return ln.Addr().String()
}

func (l *link) pass(from, to net.Conn) {
	defer to.Close()
	buffer := make([]byte, 32<<10)
	for {
		n, err := from.Read(buffer)
		l.RLock()
		to.Write(buffer[:n])
		l.RUnlock()
		if err != nil {
			return
		}
	}
}

// member is a coordinator's Farm with its gRPC port.
type member struct {
	*Farm
	t       *testing.T
	address string
	etcd    link
	suspect chan struct{} // a value makes it believe that the dispatcher has stopped
	kill    func()        // stops it without releasing anything in etcd
}

func (c *testCluster) shared(f *Farm) { f.blobs = c.bucket }

func withoutAPI(f *Farm) { f.Close(); f.listener, f.blobs = nil, nil }

func (c *testCluster) start(name string, changes ...func(*Farm)) *member {
	creds, settings := c.identity(identity.RoleCoordinator, "coordinator"), config.Default()
	settings.Comfy.Listen = "127.0.0.1:0"
	ln := must(net.Listen("tcp", "127.0.0.1:0"))
	m := &member{t: c.t, address: ln.Addr().String(), suspect: make(chan struct{})}
	st := c.openStore(creds, m.etcd.listen(c.t, c.etcd))
	m.Farm = must(Open(c.t.Context(), Config{
		Settings: &settings, Dir: c.t.TempDir(), Store: st, Credentials: creds, Name: name, Log: slog.New(slog.DiscardHandler),
		Address: func() string { return m.address },
		AwaitFailure: func(ctx context.Context, _ string) bool {
			select {
			case <-m.suspect:
				return true
			case <-ctx.Done():
				return false
			}
		},
	}))
	m.leaseTTL, m.timeout, m.contactTimeout = time.Hour, time.Minute, time.Minute
	for _, change := range changes {
		change(m.Farm)
	}
	server := grpc.NewServer(grpc.Creds(credentials.NewTLS(creds.ServerTLS([]string{identity.ALPNControl}))))
	pb.RegisterDispatcherServer(server, m.Service())
	ctx, cancel := context.WithCancel(context.WithoutCancel(c.t.Context()))
	var running sync.WaitGroup
	running.Go(func() { server.Serve(ln) })
	running.Go(func() { m.Run(ctx) })
	m.kill = func() { st.Close(); cancel(); server.Stop(); running.Wait() }
	c.t.Cleanup(m.kill)
	return m
}

func (m *member) isDispatcher() bool { return m.currentRoute().term != nil }

// awaitWorker waits until the member's dispatcher has a live worker.
func (m *member) awaitWorker() *member {
	m.t.Helper()
	eventually(m.t, m.cfg.Name+" lists a live worker", func() bool {
		workers, _ := m.States()
		return workers["den"].GetLive()
	})
	return m
}

func (m *member) client(creds *identity.Credentials) pb.DispatcherClient {
	conn := must(network.NewClient(m.t.Context(), m.address, creds.ClientCredentials(identity.Expect{})))
	m.t.Cleanup(func() { conn.Close() })
	return pb.NewDispatcherClient(conn)
}

// do sends a request to the member's ComfyUI API. header holds names and values.
func (m *member) do(method, path, body string, header ...string) (status int, answer string) {
	req := must(http.NewRequestWithContext(m.t.Context(), method, "http://"+m.listener.Addr().String()+path, strings.NewReader(body)))
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	res := must(http.DefaultClient.Do(req))
	defer res.Body.Close()
	return res.StatusCode, string(must(io.ReadAll(res.Body)))
}

func (m *member) submit() (id string) {
	m.t.Helper()
	// A new dispatcher sends a prompt twice if the worker's cache holds a result that it has not copied itself.
	status, body := m.do("POST", "/prompt", strings.Replace(testPrompt, "here", m.cfg.Name, 1))
	var answer struct {
		ID string `json:"prompt_id"`
	}
	if json.Unmarshal([]byte(body), &answer); answer.ID == "" {
		m.t.Fatalf("POST /prompt at %s: %d %s", m.cfg.Name, status, body)
	}
	return answer.ID
}

func (m *member) awaitSuccess(id string) {
	m.t.Helper()
	eventually(m.t, "the prompt has succeeded", func() bool {
		_, body := m.do("GET", "/history/"+id, "")
		return strings.Contains(body, "execution_success")
	})
}
