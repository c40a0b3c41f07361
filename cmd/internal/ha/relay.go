// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/spool"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// maxRemoteRuns bounds the cache of runs begun at other coordinators. An evicted run expires there.
const maxRemoteRuns = 256

// Relay sends forwards to the coordinator that drives their stages. A stage accepts only one
// coordinator at a time.
type Relay struct {
	members *Membership
	results *spool.Store
	routes  routes

	mu     sync.Mutex
	conns  map[string]*grpc.ClientConn // by a coordinator's id
	runs   map[string]*pb.BeginRunResponse
	recent []string // keys of runs, the newest last
}

// NewRelay returns a relay to the coordinators of a membership. It keeps their outputs in results.
func NewRelay(m *Membership, results *spool.Store) *Relay {
	return &Relay{members: m, results: results, conns: map[string]*grpc.ClientConn{}, runs: map[string]*pb.BeginRunResponse{}}
}

// Close closes all connections.
func (r *Relay) Close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range r.conns {
		_ = c.Close() //nolint:errcheck // no caller waits for it
	}
	clear(r.conns)
}

// connect returns the cached connection to another coordinator, and connects if there is none.
func (r *Relay) connect(ctx context.Context, id string) (*grpc.ClientConn, error) {
	r.mu.Lock()
	c := r.conns[id]
	r.mu.Unlock()
	if c != nil {
		return c, nil
	}
	if !r.isReachable(ctx, id) {
		return nil, fmt.Errorf("coordinator %s, which drives the deployment, does not answer: %w", id, endpoint.ErrDriverGone)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if c := r.conns[id]; c != nil { // another forward has connected meanwhile
		return c, nil
	}
	c, err := r.dial(ctx, id)
	if err != nil {
		return nil, err
	}
	r.conns[id] = c
	return c, nil
}

// dial returns a new connection to the coordinator with an id.
func (r *Relay) dial(ctx context.Context, id string) (*grpc.ClientConn, error) {
	for _, one := range r.members.Records() {
		if one.Id == id {
			return dialCoordinator(ctx, r.members.creds, one.Addresses[0], id, grpc.WithDefaultCallOptions(
				grpc.MaxCallRecvMsgSize(transport.MaxMessageBytes), grpc.MaxCallSendMsgSize(transport.MaxMessageBytes)))
		}
	}
	return nil, fmt.Errorf("coordinator %s, which drives the deployment, is not known: %w", id, endpoint.ErrDriverGone)
}

// drop closes the connection to a coordinator that has failed.
func (r *Relay) drop(id string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if c := r.conns[id]; c != nil {
		_ = c.Close() //nolint:errcheck // it is broken
		delete(r.conns, id)
	}
}

// begin begins a run at another coordinator, unless the run is cached.
func (r *Relay) begin(ctx context.Context, to pb.EndpointClient, key string, req *pb.BeginRunRequest) (*pb.BeginRunResponse, error) {
	r.mu.Lock()
	known := r.runs[key]
	r.mu.Unlock()
	if known != nil {
		return known, nil
	}
	run, err := to.BeginRun(ctx, req)
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.recent) >= maxRemoteRuns {
		delete(r.runs, r.recent[0])
		r.recent = slices.Delete(r.recent, 0, 1)
	}
	r.runs[key], r.recent = run, append(r.recent, key)
	return run, nil
}

func (r *Relay) forget(key string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.runs, key)
	r.recent = slices.DeleteFunc(r.recent, func(m string) bool { return m == key })
}

// Forward has the coordinator with an id run a forward. It implements endpoint.Config.Driven.
func (r *Relay) Forward(ctx context.Context, id string, f *endpoint.Forward, conditioning []*pb.Tensor) (*endpoint.Answer, error) {
	if f.Relayed {
		return r.send(ctx, id, f, conditioning, false)
	}
	var others []string
	for _, one := range r.members.Records() {
		if one.Id != id && one.Id != r.members.self {
			others = append(others, one.Id)
		}
	}
	return r.routes.send(ctx, id, others, r.isReachable, func(ctx context.Context, to string) (*endpoint.Answer, error) {
		return r.send(ctx, to, f, conditioning, to != id)
	})
}

// send sends a forward to another coordinator: the driver of its stages or, if relayed is set, an
// intermediary that passes it on to the driver.
func (r *Relay) send(ctx context.Context, id string, f *endpoint.Forward, conditioning []*pb.Tensor, relayed bool) (*endpoint.Answer, error) {
	conn, err := r.connect(ctx, id)
	if err != nil {
		return nil, err
	}
	to := pb.NewEndpointClient(conn)
	strengths := map[string]float32{}
	for _, s := range f.Strengths {
		maps.Copy(strengths, s)
	}
	name := sha256.Sum256([]byte(f.Client + "/" + f.Run))
	req := &pb.BeginRunRequest{
		Deployment: f.Deployment, Dims: f.Dims, Name: "handed-on-" + hex.EncodeToString(name[:16]), SameNumerics: f.SameNumerics, NumericsClass: f.Class,
		Loras: f.LoRAs, Apart: f.Apart, HandedOn: !relayed, Relayed: relayed, Recording: f.Recording.Proto(),
	}
	key := fmt.Sprint(id, relayed, req.Name, req.Deployment, req.Dims, req.Loras, req.Apart, f.Recording.Key())
	call, end := withHeartbeat(ctx, func(ctx context.Context) bool { return r.isReachable(ctx, id) }, func() { r.drop(id) })
	defer end()
	for tries := 0; ; tries++ {
		run, err := r.begin(call, to, key, req)
		if err != nil {
			return nil, r.classify(ctx, id, err)
		}
		res, answer, err := r.callForward(call, conn, &pb.ForwardRequest{
			Run: run.Run, Step: f.Step, Branch: f.Branch, Conditioning: f.Conditioning, Tensors: f.Tensors, LoraStrengths: strengths,
			ReplicaNode: f.Binding.Node, ReplicaOnly: f.Binding.Only,
		})
		switch code := status.Code(err); {
		case err == nil:
			plan := run.Plan
			if res.Plan != nil {
				plan = res.Plan
			}
			answer.Shape, answer.Plan, answer.Pipeline, answer.Stages = res.Out.GetShape(), plan, int(res.Pipeline), res.Stages
			answer.Queued, answer.Total = res.Queued.AsDuration(), res.Total.AsDuration()
			answer.Attempts, answer.Class, answer.Delay = int(res.Attempts), res.NumericsClass, res.Delay
			return answer, nil
		case tries > 1:
		case code == codes.NotFound:
			r.forget(key)
			continue
		case code == codes.FailedPrecondition:
			if _, err = to.PutConditioning(call, &pb.PutConditioningRequest{Run: run.Run, Tensors: conditioning}); err == nil {
				continue
			}
		}
		return nil, r.classify(ctx, id, err)
	}
}

// callForward runs a forward at another coordinator. It returns the response, and an answer that has only
// its output.
func (r *Relay) callForward(ctx context.Context, conn grpc.ClientConnInterface, req *pb.ForwardRequest) (*pb.ForwardResponse, *endpoint.Answer, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // ends a stream that was not read to its end
	stream, err := pb.NewEndpointStreamClient(conn).Forward(ctx, req)
	if err != nil {
		return nil, nil, err
	}
	return endpoint.ReceiveStream(stream.Recv, r.results)
}

const (
	// A coordinator that runs a relayed forward gets a heartbeat at every interval.
	heartbeatInterval   = time.Second
	heartbeatTimeout    = 1500 * time.Millisecond
	maxMissedHeartbeats = 2
)

// withHeartbeat returns a context for calls to a peer. When the peer misses too many heartbeats, it
// calls gone and cancels the context. A frozen or partitioned peer breaks no connection by itself.
func withHeartbeat(ctx context.Context, isReachable func(context.Context) bool, gone func()) (_ context.Context, stop func()) {
	call, end := context.WithCancel(ctx)
	var watch sync.WaitGroup
	watch.Go(func() {
		defer end()
		for missed := 0; missed < maxMissedHeartbeats; {
			if !backoff.Sleep(call, heartbeatInterval) {
				return
			}
			if missed++; isReachable(call) {
				missed = 0
			}
		}
		if call.Err() == nil { // the call has not finished meanwhile
			gone()
		}
	})
	return call, func() { end(); watch.Wait() }
}

// isReachable reports whether a coordinator accepts a new connection.
func (r *Relay) isReachable(ctx context.Context, id string) bool {
	ctx, cancel := context.WithTimeout(ctx, heartbeatTimeout)
	defer cancel()
	conn, err := r.dial(ctx, id)
	if err != nil {
		return false
	}
	defer conn.Close() //nolint:errcheck // nothing is in flight
	return transport.Connects(ctx, conn)
}

// classify joins endpoint.ErrDriverGone to err if the other coordinator has failed, so that this
// one takes over. It does not if the other refused the forward or exhausted its own retries.
func (r *Relay) classify(ctx context.Context, id string, err error) error {
	switch code := status.Code(err); {
	case ctx.Err() != nil, endpoint.IsFinal(err):
		return err
	case code == codes.Canceled: // another forward has dropped the connection
	case endpoint.IsDriverGone(err): // the intermediary itself is healthy
	case code == codes.Unavailable:
		r.drop(id)
	default:
		return err
	}
	return errors.Join(endpoint.ErrDriverGone, err)
}

const (
	// rerouteAfter is how long a driver must be unreachable before an indirect route is tried.
	// Stages need a moment to notice that their driver has failed.
	rerouteAfter = time.Second
	// directProbeInterval is how often the direct route is probed while an indirect one is in use.
	directProbeInterval = 5 * time.Second
	// routeTTL is how long an unused route is remembered.
	routeTTL = time.Minute
)

// routes holds indirect routes to unreachable coordinators that still drive stages. Two
// coordinators may be partitioned from each other while a third reaches both.
type routes struct {
	mu       sync.Mutex
	indirect map[string]*route // by the coordinator's id
}

type route struct {
	since, used, probed time.Time
	via                 string // the last intermediary that worked; empty before the first
}

// lookup returns a copy of the indirect route to a coordinator, or nil to call it directly.
func (d *routes) lookup(id string, now time.Time) *route {
	d.mu.Lock()
	defer d.mu.Unlock()
	w := d.indirect[id]
	if w == nil || now.Sub(w.used) > routeTTL {
		delete(d.indirect, id)
		return nil
	}
	if w.used = now; now.Sub(w.since) < rerouteAfter {
		return nil
	}
	clone := *w
	return &clone
}

// record notes the result of a direct call. With gone, the coordinator did not answer.
func (d *routes) record(id string, began time.Time, gone bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	switch {
	case !gone:
		delete(d.indirect, id)
	case d.indirect == nil:
		d.indirect = map[string]*route{id: {since: began, used: time.Now()}}
	case d.indirect[id] == nil:
		d.indirect[id] = &route{since: began, used: time.Now()}
	}
}

// change modifies a route if it still exists.
func (d *routes) change(id string, do func(*route)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if w := d.indirect[id]; w != nil {
		do(w)
	}
}

// send sends a forward to the driver with an id: directly or, if that keeps failing, through one of
// the others. It returns endpoint.ErrDriverGone if no route works.
func (d *routes) send(ctx context.Context, id string, others []string, isReachable func(context.Context, string) bool, send func(context.Context, string) (*endpoint.Answer, error)) (*endpoint.Answer, error) {
	began := time.Now()
	current := d.lookup(id, began)
	if current == nil {
		out, err := send(ctx, id)
		d.record(id, began, errors.Is(err, endpoint.ErrDriverGone))
		return out, err
	}
	if began.Sub(current.probed) >= directProbeInterval {
		d.change(id, func(w *route) { w.probed = began })
		call, end := context.WithCancel(ctx)
		var probing sync.WaitGroup
		defer probing.Wait()
		defer end()
		probing.Go(func() {
			if isReachable(call, id) {
				d.record(id, began, false)
			}
		})
	}
	if at := slices.Index(others, current.via); at > 0 {
		others = slices.Concat([]string{current.via}, others[:at], others[at+1:])
	}
	for _, via := range others {
		out, err := send(ctx, via)
		if !errors.Is(err, endpoint.ErrDriverGone) {
			d.change(id, func(w *route) { w.via = via })
			return out, err
		}
	}
	d.record(id, began, false) // the next attempt is direct
	return nil, fmt.Errorf("coordinator %s drives the deployment and is unreachable, directly and through the other coordinators: %w", id, endpoint.ErrDriverGone)
}
