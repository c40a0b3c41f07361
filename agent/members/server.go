// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Config of a Server. Log may be nil.
type Config struct {
	Transport *transport.Host
	Hello     *pb.Hello // this agent
	NodeName  string
	// Failed is called when a device fails during a forward. It may be nil.
	Failed func(device string, err error)
	// Open marks a run as open until release is called. It may be nil.
	Open func() (release func())
	// Work marks a device as computing until end is called. It may be nil.
	Work func(on engine.Session) (end func(*serve.Part))
	// JoinPair is serve.Server.JoinPair, for followers. It may be nil.
	JoinPair func(*pb.Plan, engine.Session, serve.Switchable) *serve.Turns
	Log      *slog.Logger
}

// Server hosts this agent's members of all process groups.
type Server struct {
	cfg         Config
	log         *slog.Logger
	incarnation [16]byte
	queue       *transport.Queue
	runs        atomic.Int64 // open, of all seats

	mu      sync.Mutex
	seats   map[key]*Seat
	inboxes map[key]*inbox // of members in this process
}

// key identifies a member of a stage.
type key struct {
	deployment    string // id
	epoch         uint64
	stage, member uint32
}

// New checks the configuration.
func New(cfg Config) (*Server, error) {
	if cfg.Transport == nil || cfg.Hello == nil {
		return nil, errors.New("members: transport and hello are both needed")
	}
	inc, err := transport.ParseID(cfg.Hello.Incarnation)
	if err != nil {
		return nil, fmt.Errorf("members: own incarnation: %w", err)
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Work == nil {
		cfg.Work = func(engine.Session) func(*serve.Part) { return func(*serve.Part) {} }
	}
	return &Server{cfg: cfg, log: cfg.Log, incarnation: inc, queue: cfg.Transport.NewQueue(), seats: map[key]*Seat{}, inboxes: map[key]*inbox{}}, nil
}

// Empty reports whether this agent has no followers.
func (s *Server) Empty() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.seats) == 0
}

// Running reports whether a follower has an open run.
func (s *Server) Running() bool { return s.runs.Load() > 0 }

// Run counts the rows that arrive until ctx ends.
func (s *Server) Run(ctx context.Context) error {
	for {
		select {
		case c, ok := <-s.queue.Completions():
			if !ok {
				return nil
			}
			if b, ok := c.Region.Info().Tag.(*inbox); ok {
				b.arrived(c)
			}
		case <-ctx.Done():
			return nil
		}
	}
}

// newInbox creates the receive buffer of this agent's member of a stage.
func (s *Server) newInbox(plan *pb.Plan, index, member int, own shard) (*inbox, error) {
	id, err := transport.ParseID(plan.DeploymentId)
	if err != nil {
		return nil, fmt.Errorf("plan of %s: deployment id: %w", plan.Deployment, err)
	}
	b := &inbox{
		host: s.cfg.Transport, queue: s.queue, memory: own.Window(), from: map[transport.NodeID][16]byte{},
		imm:  transport.Immediate{DeploymentID: id, Epoch: plan.Epoch, Stage: uint32(index)},
		node: plan.Stages[index].Members[member].Node, lender: newLender(own, member),
	}
	for _, m := range plan.Stages[index].Members {
		if b.from[transport.NodeID(m.Node)], err = transport.ParseID(m.Incarnation); err != nil {
			return nil, fmt.Errorf("plan of %s: incarnation of node %s: %w", plan.Deployment, m.NodeName, err)
		}
	}
	return b, nil
}

// Seat is a follower: a loaded member that another member leads.
type Seat struct {
	server *Server
	key    key
	plan   *pb.Plan
	leader *pb.Member
	shard
	inbox      *inbox
	unregister func()       // removes the inbox from the server
	turns      *serve.Turns // nil unless it can take turns with the other model of a pair

	mu      sync.Mutex
	in      *localBuffer // receives the input from a leader in this process; nil without a session
	session *session
	closed  bool
}

// Sit makes a loaded sequence-parallel member a follower in a plan's stage. The Seat owns the
// member.
func (s *Server) Sit(plan *pb.Plan, index, member int, m *group.Member) (*Seat, error) {
	return s.sit(plan, index, member, tokenShard{m})
}

func (s *Server) sit(plan *pb.Plan, index, member int, m shard) (*Seat, error) {
	t := &Seat{server: s, key: key{plan.DeploymentId, plan.Epoch, uint32(index), uint32(member)}, plan: plan, leader: plan.Stages[index].Members[0], shard: m}
	var err error
	if t.inbox, err = s.newInbox(plan, index, member, m); err != nil {
		m.Close()
		return nil, err
	}
	t.unregister = s.registerInbox(t.key, t.inbox)
	if s.cfg.JoinPair != nil {
		t.turns = s.cfg.JoinPair(plan, m.Session(), m.Switchable())
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seats[t.key] = t
	return t, nil
}

// Driven says whether the first member has a session with this one.
func (t *Seat) Driven() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.session != nil
}

// errClosing ends the session of a member that is being freed.
var errClosing = errors.New("the member is being freed, for the deployment was placed again or undeployed")

// Close ends the session and frees the member.
func (t *Seat) Close() {
	if st := t.Release(); st != nil {
		st.Close()
	}
}

// Release is Close without freeing a sequence-parallel member's stage, which the caller then owns. It
// returns nil on a second call, and for a tensor-parallel rank.
func (t *Seat) Release() *stage.Stage {
	t.server.mu.Lock()
	delete(t.server.seats, t.key)
	t.server.mu.Unlock()
	t.mu.Lock()
	was, old := t.closed, t.session
	t.closed = true
	t.mu.Unlock()
	if was {
		return nil
	}
	if old != nil {
		old.end(errClosing)
		<-old.over
	}
	t.turns.Leave()
	t.unregister()
	t.inbox.close()
	t.inbox.lender.revoke()
	return t.shard.Release()
}

// localFollower returns a follower in this process, or nil.
func (s *Server) localFollower(k key) *Seat {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.seats[k]
}

// Need returns the followers' predicted memory on a session's device, and the RAM of all
// followers.
func (s *Server) Need(session engine.Session) (device, host tensor.Bytes) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, t := range s.seats {
		own, ram := t.Need()
		if t.Session() == session {
			device += own
		}
		if host += ram; t.Session().Device().InRAM() {
			host += own
		}
	}
	return device, host
}

// Tenants returns the followers on a device that lend memory to other programs.
func (s *Server) Tenants(device string) (out []serve.FollowerTenant) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, t := range s.seats {
		if tenant := t.Tenant(); tenant != nil && string(t.Session().Device().ID) == device {
			out = append(out, serve.FollowerTenant{Tenant: tenant, Plan: t.plan, Stage: t.key.stage})
		}
	}
	return out
}

// inputs are where the leader's go from this process.
func (t *Seat) inputs() *localBuffer {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.in == nil {
		return &localBuffer{}
	}
	return t.in
}

// Serve answers one member that leads, which the caller has authenticated as an agent.
func (s *Server) Serve(stream pb.StageService_MeetServer, node string) error {
	return s.answer(stream, node)
}

func (s *Server) answer(stream followerStream, node string) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	req := first.GetRequest()
	if req == nil {
		return status.Error(codes.InvalidArgument, "the first command must be a request to meet")
	}
	t, err := s.find(req, node)
	if err != nil {
		return err
	}
	return t.serveSession(stream)
}

// find returns the follower that a request names, or why there is none.
func (s *Server) find(req *pb.MeetRequest, node string) (*Seat, error) {
	h, own := req.GetHello(), s.cfg.Hello
	switch mismatch := protocol.Compare(fmt.Sprintf("node %.40q", h.GetNode()), h.GetProtocolMax(), "this agent"); {
	case mismatch != nil:
		return nil, status.Error(codes.FailedPrecondition, mismatch.Error())
	case req.ExpectIncarnation != own.Incarnation:
		return nil, status.Errorf(codes.FailedPrecondition, "agent %s was restarted since the plan was made", s.cfg.NodeName)
	}
	s.mu.Lock()
	t := s.seats[key{req.DeploymentId, req.Epoch, req.Stage, req.Member}]
	s.mu.Unlock()
	switch {
	case t == nil:
		return nil, status.Errorf(codes.NotFound, "member %d of stage %d of deployment %.80q at epoch %d is not loaded on %s", req.Member, req.Stage, req.Deployment, req.Epoch, s.cfg.NodeName)
	case t.leader.Node != node || t.leader.Incarnation != h.GetIncarnation():
		return nil, status.Errorf(codes.PermissionDenied, "node %s does not lead stage %d of %s, or was restarted since the plan was made", node, req.Stage, t.plan.Deployment)
	}
	return t, nil
}
