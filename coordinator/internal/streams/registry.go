// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package streams is the registry of a coordinator's video streams. It gives each sampler of package
// streamer a name and an owner, encodes its prompts, and passes its frames to viewers.
//
// A method's client is the name of the caller's token, which sees only its own streams. The empty name
// is an operator, who sees all. Errors have gRPC codes.
//
// Only coordinator/web imports it.
package streams

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"regexp"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	maxStreams          = 16
	maxStreamsPerClient = maxStreams / 2
	// retention is how long an ended stream keeps its status. At most maxStreams of them are kept.
	retention = 5 * time.Minute
	// linger is how long a stopping coordinator waits for the last status to reach the viewers. gRPC does
	// not report when a message has been written.
	linger = time.Second
)

var (
	validName   = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,31}$`)
	errShutdown = status.Error(codes.Unavailable, "the coordinator is being stopped, and its streams end with it; start the stream again when it is back, or on another coordinator")
)

// Sampler makes the frames of one stream. streamer.Stream implements and documents it.
type Sampler interface {
	SetPrompt(*pb.StreamPrompt) error
	Status() *pb.StreamStatus
	Run(ctx context.Context, onFrame func(*pb.StreamFrame), onChange func()) error
	Close()
}

// Config connects a Registry to the cluster. The zero value refuses to start streams.
type Config struct {
	// Open validates a request, and reserves the stream's memory.
	Open func(context.Context, *pb.StartStreamRequest) (Sampler, error)
	// EncodeText encodes a prompt on a ComfyUI worker.
	EncodeText func(ctx context.Context, client, encoder, text string) (*pb.Tensor, error)
	// Peers returns the streams of the other coordinators, by the coordinator's address. It may be nil.
	Peers func(context.Context) map[string][]*pb.StreamStatus
}

// Registry has the streams of one coordinator.
type Registry struct {
	cfg     Config
	log     *slog.Logger
	running sync.WaitGroup

	mu       sync.Mutex
	byName   map[string]*stream
	starting map[string]*stream // reserved names, whose streams have no sampler yet
	ended    []*stream          // oldest first
	viewers  int
	isClosed bool
}

// New returns an empty registry. The caller must call Close.
func New(cfg Config, log *slog.Logger) *Registry {
	return &Registry{cfg: cfg, log: log, byName: map[string]*stream{}, starting: map[string]*stream{}}
}

// Start starts a stream, and takes ownership of req. The stream outlives ctx, but keeps its values.
func (r *Registry) Start(ctx context.Context, client string, req *pb.StartStreamRequest) (*pb.StreamStatus, error) {
	if r.cfg.Open == nil {
		return nil, status.Error(codes.Unavailable, "this endpoint cannot sample streams; use a coordinator's endpoint")
	}
	req.Spec = cmp.Or(req.Spec, &pb.StreamSpec{})
	if name := req.Spec.Name; name != "" && !validName.MatchString(name) {
		return nil, status.Errorf(codes.InvalidArgument, "stream name %.40q: use up to 32 lower-case letters, digits and hyphens, and do not begin with a hyphen", name)
	}
	s := newStream(context.WithoutCancel(ctx), client, req)
	if err := r.reserve(s, r.runningElsewhere(ctx, "")); err != nil {
		return nil, err
	}
	req.Spec.Name = s.name
	err := r.open(ctx, s, req)

	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.starting, s.name)
	if err != nil {
		r.running.Done()
		if r.isClosed {
			err = errShutdown
		}
		return nil, err
	}
	r.byName[s.name] = s
	go r.run(s)
	return s.status(), nil
}

// reserve checks the limits and takes the stream's name, or chooses one. On success it adds 1 to r.running.
func (r *Registry) reserve(s *stream, elsewhere map[string]string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	active, own := maps.Clone(r.byName), 0
	maps.DeleteFunc(active, func(_ string, other *stream) bool { return other.hasEnded() })
	maps.Copy(active, r.starting)
	for _, other := range active {
		if other.client == s.client {
			own++
		}
	}
	for n := 1; s.name == ""; n++ {
		if name := fmt.Sprintf("stream-%d", n); active[name] == nil && r.byName[name] == nil && elsewhere[name] == "" {
			s.name = name
		}
	}
	switch {
	case r.isClosed:
		return errShutdown
	case active[s.name] != nil, elsewhere[s.name] != "":
		return status.Errorf(codes.AlreadyExists, "stream %s is already running; stop it, or choose another name", s.name)
	case len(active) >= maxStreams:
		return status.Errorf(codes.ResourceExhausted, "this coordinator already runs %d streams, which is the limit; stop one", maxStreams)
	case s.client != "" && own >= maxStreamsPerClient:
		return status.Errorf(codes.ResourceExhausted, "client %s already runs %d streams, which is the limit; stop one", s.client, own)
	}
	r.starting[s.name] = s
	r.running.Add(1)
	return nil
}

// open gives a stream its sampler and its first prompt. The spec is checked first, because encoding
// a text can take minutes.
func (r *Registry) open(ctx context.Context, s *stream, req *pb.StartStreamRequest) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.ctx, cancel)()
	sampler, err := r.cfg.Open(ctx, req)
	if err != nil {
		return err
	}
	s.sampler = sampler
	if err = r.applyPrompt(ctx, s, req.Prompt); err != nil {
		sampler.Close()
	}
	return err
}

// run samples a stream until it ends, and then schedules its removal.
func (r *Registry) run(s *stream) {
	defer r.running.Done()
	r.log.Info("stream started", "stream", s.name, "client", s.client)
	last := s.sample()
	r.log.Info("stream ended", "stream", s.name, "frames", last.Frames, "cause", context.Cause(s.ctx))

	r.mu.Lock()
	defer r.mu.Unlock()
	s.expiry = time.AfterFunc(retention, func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.remove(s)
	})
	if r.ended = append(r.ended, s); len(r.ended) > maxStreams {
		r.remove(r.ended[0])
	}
}

// remove forgets an ended stream. The caller holds r.mu.
func (r *Registry) remove(s *stream) {
	s.expiry.Stop()
	r.ended = slices.DeleteFunc(r.ended, func(other *stream) bool { return other == s })
	if r.byName[s.name] == s {
		delete(r.byName, s.name)
	}
}

// runningElsewhere returns the addresses of other coordinators, by the names of the client's streams there.
func (r *Registry) runningElsewhere(ctx context.Context, client string) map[string]string {
	if r.cfg.Peers == nil {
		return nil
	}
	addresses := map[string]string{}
	for address, all := range r.cfg.Peers(ctx) {
		for _, s := range all {
			if !HasEnded(s) && mayAccess(client, s.Client) {
				addresses[s.GetSpec().GetName()] = address
			}
		}
	}
	return addresses
}

func mayAccess(client, owner string) bool { return client == "" || client == owner }

func (r *Registry) find(ctx context.Context, client, name string) (*stream, error) {
	r.mu.Lock()
	s := r.byName[name]
	r.mu.Unlock()
	if s != nil && !mayAccess(client, s.client) {
		return nil, status.Errorf(codes.PermissionDenied, "client %s did not start stream %s; use the token that did, or `distorch open`", client, name)
	}
	if s == nil || s.hasEnded() {
		if address := r.runningElsewhere(ctx, client)[name]; address != "" {
			return nil, status.Errorf(codes.FailedPrecondition, "stream %s runs on another coordinator; connect to that one, as with `--coordinator %s`", name, address)
		}
	}
	if s == nil {
		return nil, status.Errorf(codes.NotFound, "there is no stream %.40q; a stream ends when its coordinator stops, and `distorch stream` starts a new one", name)
	}
	return s, nil
}

// Status returns the status of one stream.
func (r *Registry) Status(ctx context.Context, client, name string) (*pb.StreamStatus, error) {
	s, err := r.find(ctx, client, name)
	if err != nil {
		return nil, err
	}
	return s.status(), nil
}

// List returns the running and the recently ended streams, sorted by name.
func (r *Registry) List(client string) (all []*pb.StreamStatus) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, name := range slices.Sorted(maps.Keys(r.byName)) {
		if s := r.byName[name]; mayAccess(client, s.client) {
			all = append(all, s.status())
		}
	}
	return all
}

// Stop ends a stream, and waits until its memory is released. It succeeds for an ended stream too.
func (r *Registry) Stop(ctx context.Context, client, name string) (*pb.StreamStatus, error) {
	s, err := r.find(ctx, client, name)
	if err != nil {
		return nil, err
	}
	s.cancel(errStopped)
	select {
	case <-s.done:
		return s.status(), nil
	case <-ctx.Done():
		return nil, status.FromContextError(ctx.Err()).Err()
	}
}

// Close ends all streams with an error for their viewers, and refuses new ones. It may be called again.
func (r *Registry) Close() {
	r.mu.Lock()
	r.isClosed = true
	for _, streams := range []map[string]*stream{r.byName, r.starting} {
		for _, s := range streams {
			s.cancel(errShutdown)
		}
	}
	hasViewers := r.viewers > 0
	r.mu.Unlock()
	r.running.Wait()
	if hasViewers {
		time.Sleep(linger)
	}
}
