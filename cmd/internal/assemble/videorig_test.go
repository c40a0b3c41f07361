// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/model/streamdemo"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// killableAgent is an agent whose sockets can all be closed at once, so that it ends without a message.
type killableAgent struct {
	network.Network
	dir    string
	stop   func() // waits for its end
	killed context.Context
	sever  func()

	mu      sync.Mutex
	sockets []interface{ Close() error }
}

func (a *killableAgent) track(socket interface{ Close() error }) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.sockets = append(a.sockets, socket); a.killed.Err() != nil {
		socket.Close()
	}
}

func (a *killableAgent) kill() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, s := range a.sockets {
		s.Close()
	}
	a.sever()
}

func (a *killableAgent) Dial(ctx context.Context, address string) (net.Conn, error) {
	c, err := a.Network.Dial(ctx, address)
	if err == nil {
		a.track(c)
	}
	return c, err
}

func (a *killableAgent) Listen(address string) (net.Listener, error) {
	l, err := a.Network.Listen(address)
	if err != nil {
		return nil, err
	}
	a.track(l)
	return killableListener{l, a}, nil
}

type killableListener struct {
	net.Listener
	agent *killableAgent
}

func (l killableListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err == nil {
		l.agent.track(c)
	}
	return c, err
}

// videoRig is a simulated cluster whose agents have the streaming demo.
type videoRig struct {
	t       *testing.T
	cfg     *config.Config // of the coordinator
	co      *process
	conn    *grpc.ClientConn
	models  string
	agents  map[string]*killableAgent
	streams int
	// fuse is decremented at the end of each forward. The agent that brings it to 0 is killed before it answers.
	fuse atomic.Int64
}

func newVideoRig(t *testing.T, agents ...string) *videoRig {
	r := &videoRig{t: t, cfg: testConfig(t.TempDir()), models: t.TempDir(), agents: map[string]*killableAgent{}}
	for name, content := range streamdemo.Files() {
		if err := os.WriteFile(filepath.Join(r.models, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	r.co = startCoordinator(t, r.cfg)
	r.conn = operator(t, r.co)
	for _, name := range agents {
		r.startAgent(name)
	}
	return r
}

// slowRates make a second node worth its round trips, even for the demo.
func slowRates(_ context.Context, _ engine.Session, d tensor.DType) ([]measure.Rates, error) {
	return []measure.Rates{{DType: d, Elements: 1 << 20, Linear: 1e8, Attention: 1e6, Elementwise: 5e9, Expand: 2e9}}, nil
}

// startAgent starts a new agent, or one that was killed.
func (r *videoRig) startAgent(name string) {
	t := r.t
	shared, _ := networks.Load(t.Name())
	a := &killableAgent{Network: shared.(network.Network), dir: t.TempDir()}
	if old := r.agents[name]; old != nil {
		old.stop()
		a.dir = old.dir
	} else if err := JoinCluster(testContext(t), openDir(t, a.dir), token(t, r.conn), name); err != nil {
		t.Fatal(err)
	}
	a.killed, a.sever = context.WithCancel(network.With(context.Background(), a))
	agent := Agent{Config: testConfig(a.dir), Dir: openDir(t, a.dir), Version: "test", Log: slog.New(slog.DiscardHandler), Measure: slowRates}
	agent.Config.Agent.Name, agent.Config.Models.Dirs, agent.Config.Agent.Memory = name, []string{r.models}, r.cfg.Agent.Memory
	agent.wrapEngine = func(e engine.Engine) engine.Engine {
		return hooked{e, func(p engine.Program, _ []engine.Binding) {
			if p.Segment().Name == "tail" && r.fuse.Add(-1) == 0 {
				a.kill()
			}
		}}
	}
	a.stop = start(t, "agent "+name, func(ctx context.Context, ready func(string)) error {
		context.AfterFunc(ctx, a.sever)
		agent.Ready = ready
		agent.Run(a.killed) // a killed agent ends with any error
		return nil
	}).stop
	r.agents[name] = a
}

// start starts a stream of the demo, which waits for its recording viewer.
func (r *videoRig) start(spec *pb.StreamSpec, initial *pb.Tensor) (*pb.StreamStatus, error) {
	spec = proto.CloneOf(spec)
	r.streams++
	if spec.Name = fmt.Sprint("video", r.streams); spec.Model == "" && spec.Deployment == "" {
		spec.Model = streamdemo.ModelFile
	}
	values, _ := streamdemo.Encode("red left")
	prompt := &pb.StreamPrompt{Context: videoTensor(values, 1, streamdemo.Tokens, streamdemo.TextWidth)}
	return pb.NewStreamsClient(r.conn).Start(r.t.Context(), &pb.StartStreamRequest{Spec: spec, Prompt: prompt, InitialLatent: initial, Record: true})
}

func videoTensor(values []float32, shape ...int64) *pb.Tensor {
	t := &pb.Tensor{Dtype: "F32", Shape: shape, Data: make([]byte, 4*len(values))}
	tensor.PutF32(t.Data, values)
	return t
}

// recordedVideo is a stream's frames so far and its latest status.
type recordedVideo struct {
	t      *testing.T
	events pb.Streams_WatchClient
	frames []string
	status *pb.StreamStatus
}

// watch takes the results of start.
func (r *videoRig) watch(s *pb.StreamStatus, err error) *recordedVideo {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(r.t.Context(), 5*time.Minute)
	r.t.Cleanup(cancel)
	events, err := pb.NewStreamsClient(r.conn).Watch(ctx, &pb.WatchStreamRequest{Name: s.Spec.Name, Record: true})
	if err != nil {
		r.t.Fatal(err)
	}
	return &recordedVideo{t: r.t, events: events, status: s}
}

func (r *videoRig) record(spec *pb.StreamSpec) *recordedVideo {
	r.t.Helper()
	return r.watch(r.start(spec, nil)).finish()
}

func (v *recordedVideo) readUntil(isDone func() bool) {
	v.t.Helper()
	for !isDone() {
		e, err := v.events.Recv()
		if err != nil {
			v.t.Fatalf("after %d frames: %v; status: %v", len(v.frames), err, v.status)
		}
		if e.GetFrame() != nil {
			v.frames = append(v.frames, string(e.GetFrame().Rgb))
		} else {
			v.status = e.GetStatus()
		}
	}
}

func (v *recordedVideo) readFrames(n int) {
	v.t.Helper()
	n += len(v.frames)
	v.readUntil(func() bool { return len(v.frames) == n })
}

func (v *recordedVideo) finish() *recordedVideo {
	v.t.Helper()
	v.readUntil(func() bool { return v.status.State == "ended" && uint64(len(v.frames)) == v.status.Spec.Frames })
	return v
}

// nodesWith returns the nodes that have a role with the prefix.
func (v *recordedVideo) nodesWith(prefix string) (nodes []string) {
	for _, m := range v.status.Machines {
		if slices.ContainsFunc(m.Roles, func(role string) bool { return strings.HasPrefix(role, prefix) }) {
			nodes = append(nodes, m.Node)
		}
	}
	return nodes
}

func (r *videoRig) stop(s *pb.StreamStatus) {
	r.t.Helper()
	if _, err := pb.NewStreamsClient(r.conn).Stop(r.t.Context(), &pb.StopStreamRequest{Name: s.Spec.Name}); err != nil {
		r.t.Fatal(err)
	}
}

func (r *videoRig) awaitNoDeployments() {
	r.t.Helper()
	eventually(r.t, "the streams' deployments are removed", func() bool {
		res, err := pb.NewControlClient(r.conn).Status(r.t.Context(), &pb.StatusRequest{})
		return err == nil && len(res.Deployments) == 0
	})
}
