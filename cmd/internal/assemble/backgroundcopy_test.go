// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// slowDownlink limits the rate at which all dialed connections together receive.
type slowDownlink struct {
	network.Network
	perByte time.Duration
	mu      sync.Mutex
	freeAt  time.Time
}

type slowDownlinkConn struct {
	net.Conn
	link *slowDownlink
}

func (l *slowDownlink) Dial(ctx context.Context, address string) (net.Conn, error) {
	c, err := l.Network.Dial(ctx, address)
	if err != nil {
		return nil, err
	}
	return slowDownlinkConn{c, l}, nil
}

func (c slowDownlinkConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.link.mu.Lock()
	wait := max(0, time.Until(c.link.freeAt)) + time.Duration(n)*c.link.perByte
	c.link.freeAt = time.Now().Add(wait)
	c.link.mu.Unlock()
	backoff.Sleep(context.Background(), wait)
	return n, err
}

// perByteAt20Mbit is the time of one byte on attic's link.
const perByteAt20Mbit = 400 * time.Nanosecond

// copyRig has den with the demo model, and a slower attic without files on a link of 20 Mbit/s.
type copyRig struct {
	*testing.T
	conn           *grpc.ClientConn
	client         *webClient
	cache          pb.FileCacheClient
	path, atticDir string
	raw            []byte
}

func newCopyRig(t *testing.T, change func(attic *config.Models)) *copyRig {
	return newCopyRigWith(t, func(a *Agent, _ *slowDownlink) {
		if change != nil {
			change(&a.Config.Models)
		}
	})
}

func newCopyRigWith(t *testing.T, change func(attic *Agent, link *slowDownlink)) *copyRig {
	r := &copyRig{T: t, conn: operator(t, startCoordinator(t, testConfig(t.TempDir()))), atticDir: t.TempDir()}
	den, attic := testConfig(t.TempDir()), testConfig(r.atticDir)
	den.Models.Dirs[0], r.path, r.raw = ownCopy(t)
	startAgentWith(t, "den", token(t, r.conn), den, func(a *Agent) { a.LookEvery = time.Second })
	attic.Agent.Name, attic.Models.Dirs = "attic", nil
	a := Agent{Config: attic, Dir: openDir(t, r.atticDir), Version: "test", Log: slog.New(slog.DiscardHandler)}
	a.Measure = func(ctx context.Context, s engine.Session, d tensor.DType) ([]measure.Rates, error) {
		all, err := rates(ctx, s, d)
		all[0].Linear /= 4
		return all, err
	}
	link := &slowDownlink{perByte: perByteAt20Mbit}
	change(&a, link)
	if err := JoinCluster(testContext(t), a.Dir, token(t, r.conn), "attic"); err != nil {
		t.Fatal(err)
	}
	start(t, "agent attic", func(ctx context.Context, ready func(string)) error {
		a.Ready = ready
		link.Network = network.From(ctx)
		return a.Run(network.With(ctx, link))
	})
	r.client, r.cache = newWebClient(t, r.conn, "comfy"), pb.NewFileCacheClient(r.conn)
	return r
}

// prompt runs one step of a model, and fails if that waits for attic's link.
func (r *copyRig) prompt(model string) {
	r.Helper()
	spec, began := layeredDemoSpec(), time.Now()
	spec["model"] = model
	r.client.json("PUT", "/v1/deployments/"+model, spec)
	cond, step := request(r.T, "large red circle on blue")
	_, _, err := r.client.forward(model, tensor.F32, map[string]string{"run": "image", "step": "0"}, slices.Concat(cond, step)...)
	virtual := time.Since(began)
	if err != nil || virtual > time.Second {
		r.Fatalf("a prompt with %s took %v: %v", model, virtual, err)
	}
	r.client.json("DELETE", "/v1/runs/image", nil)
}

// expect waits until the copies have the given names and states, and each running one has data.
func (r *copyRig) expect(want string) []*pb.CachedCopy {
	r.Helper()
	for deadline := time.Now().Add(time.Minute); ; backoff.Sleep(r.Context(), 200*time.Millisecond) {
		res, err := r.cache.List(r.Context(), &pb.ListCopiesRequest{})
		var got []string
		for _, c := range res.GetCopies() {
			if c.State == "copying" && c.CopiedBytes == 0 {
				c.State = "starting"
			}
			got = append(got, fmt.Sprintf("%s:%s", strings.TrimSuffix(c.Name, ".safetensors"), c.State))
		}
		if slices.Sort(got); err == nil && strings.Join(got, " ") == want {
			return res.Copies
		}
		if time.Now().After(deadline) {
			r.Fatalf("the copies are %v, %v; want %s", res, err, want)
		}
	}
}

// expectContent checks that attic has exactly one complete file.
func (r *copyRig) expectContent(want []byte) {
	r.Helper()
	paths, _ := filepath.Glob(filepath.Join(r.atticDir, "weights", "*", "*.safetensors"))
	if len(paths) != 1 {
		r.Fatalf("attic has %q, want one file", paths)
	}
	if got, err := os.ReadFile(paths[0]); err != nil || !bytes.Equal(got, want) {
		r.Errorf("attic's copy differs from the original: %v", err)
	}
}

// finetune returns the demo model with another quick id.
func (r *copyRig) finetune() []byte {
	raw := slices.Clone(r.raw)
	raw[8+binary.LittleEndian.Uint64(raw)] ^= 1
	return raw
}

func TestBackgroundCopyAt20Mbit(t *testing.T) { simulate(t, testBackgroundCopyAt20Mbit) }

func testBackgroundCopyAt20Mbit(t *testing.T) {
	r := newCopyRig(t, nil)
	began := time.Now()
	r.prompt("demo")
	r.expect("demo:copying")
	r.prompt("demo")
	eventually(t, "attic holds the model", func() bool {
		res, err := pb.NewControlClient(r.conn).ListModels(t.Context(), &pb.ListModelsRequest{})
		return err == nil && slices.Contains(res.Models[0].Holders, "attic")
	})
	ratio := float64(time.Since(began)) / float64(perByteAt20Mbit) / float64(len(r.raw))
	if t.Logf("the copy took %.2f times its size at the link's rate", ratio); ratio < 1 || ratio > 1.3 {
		t.Error("want 1 to 1.3 times")
	}
	r.expectContent(r.raw)
}

func TestDeleteCachedCopies(t *testing.T) { simulate(t, testDeleteCachedCopies) }

func testDeleteCachedCopies(t *testing.T) {
	r := newCopyRig(t, nil)
	for _, state := range []string{"copying", "complete"} {
		r.prompt("demo")
		r.expect("demo:" + state)
		if res, err := r.cache.Delete(t.Context(), &pb.DeleteCopiesRequest{Model: "demo"}); len(res.GetDeleted()) != 1 {
			t.Fatalf("deleting a copy that is %s: %v, %v", state, res, err)
		}
		time.Sleep(2 * backoff.First) // it returns only with the next prompt
		r.expect("")
	}
	fetchTo(t, r.conn, "attic")
	for req, want := range map[*pb.DeleteCopiesRequest]codes.Code{
		{}: codes.InvalidArgument, {Model: "dmeo"}: codes.NotFound, {Model: "demo", Node: "den"}: codes.NotFound, {All: true, Node: "cellar"}: codes.NotFound,
	} {
		if _, err := r.cache.Delete(t.Context(), req); status.Code(err) != want {
			t.Errorf("Delete(%v): %v, want %v", req, err, want)
		}
	}
	r.client.json("DELETE", "/v1/deployments/demo", nil)
	deploy(t, r.conn, &pb.Pin{Node: "attic", Blocks: 6})
	await(t, r.conn, "a stage on attic", ready)
	if res, err := r.cache.Delete(t.Context(), &pb.DeleteCopiesRequest{All: true}); len(res.GetProblems()) != 1 || !r.expect("demo:complete")[0].InUse {
		t.Errorf("deleting a copy in use: %v, %v", res, err)
	}
	if _, err := os.Stat(r.path); err != nil {
		t.Error(err)
	}
}

func TestFileIsDeletedDuringBackgroundCopy(t *testing.T) {
	simulate(t, testFileIsDeletedDuringBackgroundCopy)
}

func testFileIsDeletedDuringBackgroundCopy(t *testing.T) {
	r := newCopyRig(t, nil)
	r.prompt("demo")
	r.expect("demo:copying")
	// The file is moved first, because Wine keeps the name of a deleted file until the file is closed.
	moved := filepath.Join(t.TempDir(), "deleted")
	if err := errors.Join(os.Rename(r.path, moved), os.Remove(moved)); err != nil {
		t.Fatal(err)
	}
	r.expect("demo:partial")
	if err := os.WriteFile(r.path, r.raw, 0o600); err != nil {
		t.Fatal(err)
	}
	r.expect("demo:complete")
	r.expectContent(r.raw)
	r.prompt("demo")
}

func TestFileIsReplacedDuringBackgroundCopy(t *testing.T) {
	for _, keepsID := range []bool{false, true} {
		t.Run(fmt.Sprint("same quick id ", keepsID), func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				r := newCopyRig(t, nil)
				next := r.finetune()
				if keepsID {
					next = holed(t, r.raw)
				}
				r.prompt("demo")
				r.expect("demo:copying")
				if err := os.WriteFile(r.path, next, 0o600); err != nil {
					t.Fatal(err)
				}
				time.Sleep(2 * time.Second) // den scans its folder
				r.prompt("demo")
				r.expect("demo:complete demo:partial")
				r.expectContent(next)
			})
		})
	}
}

func TestBackgroundCopyWithFullCache(t *testing.T) { simulate(t, testBackgroundCopyWithFullCache) }

func testBackgroundCopyWithFullCache(t *testing.T) {
	r := newCopyRig(t, func(m *config.Models) { m.Cache = 30e6 }) // for one model
	if err := os.WriteFile(filepath.Join(filepath.Dir(r.path), "later.safetensors"), r.finetune(), 0o600); err != nil {
		t.Fatal(err)
	}
	r.prompt("demo")
	time.Sleep(4 * time.Second)
	r.prompt("later")
	failed := r.expect("demo:failed later:complete")[0]
	if !strings.Contains(failed.Error, "models.cache allows 30 MB") || failed.DiskBytes != 0 {
		t.Errorf("the earlier model's copy is %v", failed)
	}
	r.prompt("demo")
	began := time.Now()
	r.expect("demo:complete")
	if time.Since(began) > backoff.First/2 {
		t.Error("the latest model waited for its retry")
	}
	r.expectContent(r.raw)
}

func TestPromptAfterFailedBackgroundCopy(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newCopyRig(t, func(m *config.Models) { m.Cache = 1e6 })
		r.prompt("demo")
		r.expect("demo:failed")
		r.prompt("demo")
	})
}

func TestBackgroundCopiesCanBeOff(t *testing.T) { simulate(t, testBackgroundCopiesCanBeOff) }

func testBackgroundCopiesCanBeOff(t *testing.T) {
	r := newCopyRig(t, func(m *config.Models) { m.BackgroundCopies = false })
	r.prompt("demo")
	time.Sleep(10 * time.Second)
	r.expect("")
}
