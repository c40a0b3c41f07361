// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func host(t *testing.T) *transport.Host {
	t.Helper()
	h, err := transport.New(transport.Config{
		PeerFrom: func(context.Context) (string, string, error) { return "reader", "agent", nil },
		Credentials: func(transport.NodeID) (credentials.TransportCredentials, error) {
			return insecure.NewCredentials(), nil
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := h.Close(); err != nil {
			t.Error(err)
		}
	})
	return h
}

type service struct {
	pb.UnimplementedNodeServiceServer
	giver Giver
}

func (s service) Share(req *pb.ShareRequest, stream grpc.ServerStreamingServer[pb.ShareResponse]) error {
	return s.giver.Serve(req, stream, "reader")
}

// giving is a node with a file at path, whose record names this content.
func giving(t *testing.T, name, path string, known *content.Content, doubted *atomic.Int32) Peer {
	t.Helper()
	return startGiver(t, name, Giver{
		Find: func(string, string) (string, *content.Content, bool) { return path, known, true }, Doubt: func(string, string) { doubted.Add(1) },
	})
}

// startGiver gives g a transport, and serves it until the test ends.
func startGiver(t *testing.T, name string, g Giver) Peer {
	t.Helper()
	g.Transport = host(t)
	s := grpc.NewServer(transport.ServerOptions()...)
	g.Transport.RegisterService(s)
	pb.RegisterNodeServiceServer(s, service{giver: g})
	ln, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	wg.Go(func() { _ = s.Serve(ln) })
	t.Cleanup(func() { s.Stop(); wg.Wait() })
	return Peer{transport.NodeID(name), name, ln.Addr().String()}
}

// files writes a checkpoint in two parts, with a quantised weight in the second, and
// gives its first path.
func files(t *testing.T, dir string) string {
	t.Helper()
	random := func(name string, d tensor.DType, shape ...int64) safetensors.Data {
		n, err := tensor.Shape(shape).Bytes(d)
		if err != nil {
			t.Fatal(err)
		}
		raw, r := make([]byte, n), rand.New(rand.NewPCG(uint64(len(name)), 1))
		for i := range raw {
			raw[i] = byte(r.IntN(0x70)) // a number in every type
		}
		return safetensors.Data{Entry: safetensors.Entry{Name: name, DType: d, Shape: shape}, Bytes: raw}
	}
	said := `{"format":"int8_tensorwise","convrot":true,"convrot_groupsize":64}`
	scale := random("blocks.1.b.weight_scale", tensor.F32, 4, 1)
	tensor.PutF32(scale.Bytes, []float32{1, 2, 3, 4})
	text := safetensors.Data{Entry: safetensors.Entry{Name: "blocks.1.b.comfy_quant", DType: tensor.U8, Shape: tensor.Shape{int64(len(said))}}, Bytes: []byte(said)}
	first := filepath.Join(dir, "m-00001-of-00002.safetensors")
	err := errors.Join(
		safetensors.WriteFile(first, []safetensors.Data{random("blocks.0.a.weight", tensor.BF16, 3000, 1000), random("blocks.0.b.weight", tensor.BF16, 3, 1000)}, nil),
		safetensors.WriteFile(filepath.Join(dir, "m-00002-of-00002.safetensors"), []safetensors.Data{
			random("blocks.1.a.weight", tensor.BF16, 2500, 1000), random("blocks.1.b.weight", tensor.I8, 4, 64), scale, text, random("img_in.weight", tensor.F32, 17),
		}, nil),
	)
	if err != nil {
		t.Fatal(err)
	}
	return first
}

// TestCopy: a checkpoint in other nodes' files reads as the file itself, with a node
// among them that gives other bytes, whether what comes is kept on disk or not; what is
// kept is not brought again.
func TestCopy(t *testing.T) {
	dir, bad := t.TempDir(), t.TempDir()
	path, odd := files(t, dir), files(t, bad)
	known, _, err := content.Hash(t.Context(), path, content.Options{})
	if err != nil {
		t.Fatal(err)
	}
	raw, err := os.ReadFile(odd)
	if err != nil {
		t.Fatal(err)
	}
	for i := 1 << 20; i < len(raw); i += 1 << 20 { // in every piece
		raw[i] ^= 1
	}
	if err := os.WriteFile(odd, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	own, err := checkpoint.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer own.Close()
	var whole []string
	shelf := &Shelf{Dir: t.TempDir(), Limit: 1 << 30, Whole: func(stamp checkpoint.Stamp, c *content.Content) error {
		whole = append(whole, filepath.Base(stamp[0].Path)+" "+c.ID)
		return nil
	}}
	defer func() {
		if want := []string{filepath.Base(path) + " " + known.ID}; !slices.Equal(slices.Compact(whole), want) {
			t.Errorf("whole copies: %q, want %q", whole, want)
		}
	}()
	for _, tc := range []struct {
		name   string
		shelf  *Shelf
		brings bool
	}{{"memory", nil, true}, {"disk", shelf, true}, {"again", shelf, false}} {
		t.Run(tc.name, func(t *testing.T) {
			var doubted, none atomic.Int32
			peers := []Peer{giving(t, "bad", odd, known, &doubted), giving(t, "good", path, known, &none), giving(t, "other", path, known, &none)}
			var mu sync.Mutex
			told := map[string]string{}
			c, f, err := Open(t.Context(), Config{Transport: host(t), Shelf: tc.shelf, Node: nodename.Of("reader", ""), Events: func(e event.Event) {
				mu.Lock()
				defer mu.Unlock()
				if e, ok := e.(event.WeightsCopied); ok {
					told[e.From] = e.Failed
				}
			}}, Want{Model: "m", Name: "m", Sums: known.Sums.ID(), Content: known.ID, Peers: func(context.Context) ([]Peer, error) {
				if doubted.Load() == 0 {
					return peers[:1], nil // the others come when it has been found out
				}
				return peers, nil
			}})
			if err != nil {
				t.Fatal(err)
			}
			again, err := f.Reopen()
			if err != nil {
				t.Fatal(err)
			}
			if err := f.Close(); err != nil { // the other one goes on
				t.Fatal(err)
			}
			c.Ahead(checkpoint.Raw(again))
			for _, x := range own.Tensors() {
				want, got := make([]byte, x.Size), make([]byte, x.Size)
				y, ok := again.Lookup(x.Name)
				if err := errors.Join(own.ReadAt(want, x, 0), again.ReadAt(got, y, 0)); err != nil || !ok || !bytes.Equal(got, want) {
					t.Errorf("%s is there: %v, differs or is not read: %v", x.Name, ok, err)
				}
			}
			p := c.Progress()
			if (p.Copied > 0) != tc.brings || p.Copied < p.Total {
				t.Errorf("progress %+v", p)
			}
			if err := again.Close(); err != nil {
				t.Fatal(err)
			}
			if tc.brings && (!slices.Equal(p.Wrong, []string{"bad"}) || doubted.Load() != 1 || none.Load() != 0 || told["bad"] == "" || told["good"] != "") {
				t.Errorf("left out: %q; %d doubts of it, %d of others; told %v", p.Wrong, doubted.Load(), none.Load(), told)
			}
		})
	}
}

// TestCopyWithoutNodes: what is on disk of a copy is read while no other node is there.
func TestCopyWithoutNodes(t *testing.T) {
	path := files(t, t.TempDir())
	known, _, err := content.Hash(t.Context(), path, content.Options{})
	if err != nil {
		t.Fatal(err)
	}
	var doubted atomic.Int32
	shelf, there := &Shelf{Dir: t.TempDir(), Limit: 1 << 30}, []Peer{giving(t, "a", path, known, &doubted)}
	var got [2][]byte
	for i := range got {
		_, f, err := Open(t.Context(), Config{Transport: host(t), Shelf: shelf}, Want{Model: "m", Name: "m", Sums: known.Sums.ID(), Content: known.ID, Peers: func(context.Context) ([]Peer, error) {
			return there, nil
		}})
		if err != nil {
			t.Fatal(err)
		}
		x, ok := f.Lookup("blocks.0.a.weight")
		got[i] = make([]byte, x.Size)
		if err := f.ReadAt(got[i], x, 0); err != nil || !ok {
			t.Errorf("with %d nodes: %v", len(there), err)
		}
		if err := f.Close(); err != nil {
			t.Fatal(err)
		}
		there = nil
	}
	if len(got[0]) == 0 || !bytes.Equal(got[0], got[1]) {
		t.Error("other bytes are read")
	}
}

// TestCopyEnds: whoever reads gives up when its load does, and nobody is asked any more.
func TestCopyEnds(t *testing.T) {
	path := files(t, t.TempDir())
	known, _, err := content.Hash(t.Context(), path, content.Options{})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancelCause(t.Context())
	asked := make(chan struct{}, 100)
	done := make(chan error, 1)
	go func() {
		_, _, err := Open(ctx, Config{Transport: host(t)}, Want{Name: "m", Sums: known.Sums.ID(), Peers: func(context.Context) ([]Peer, error) {
			asked <- struct{}{}
			return nil, nil
		}})
		done <- err
	}()
	<-asked
	cancel(errors.New("the plan was replaced"))
	if err := <-done; err == nil || !strings.Contains(fmt.Sprint(err), "the plan was replaced") {
		t.Errorf("got %v", err)
	}
}

// counting is a network without nodes.
type counting struct {
	Transport
	dials atomic.Int32
}

func (c *counting) Dial(string, transport.NodeID) (*grpc.ClientConn, error) {
	c.dials.Add(1)
	return nil, errors.New("no network")
}

// TestVain: a node that has given nothing again and again is asked again after a rest.
func TestVain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		none := &counting{}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		c := &Copy{
			cfg: Config{Transport: none, Log: slog.New(slog.DiscardHandler)}, ctx: ctx, cancel: cancel,
			failures: map[transport.NodeID]failureCount{"a": {maxFailures, time.Now()}}, nodes: map[transport.NodeID]*peerState{},
		}
		c.change = sync.NewCond(&c.mu)
		for want := range int32(2) {
			c.addPeers([]Peer{{ID: "a"}}, nil)
			c.wg.Wait()
			if got := none.dials.Load(); got != want {
				t.Errorf("it was asked %d times, want %d", got, want)
			}
			<-time.After(failureBackoff)
		}
	})
}
