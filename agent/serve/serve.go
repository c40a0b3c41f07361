// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package serve serves an agent's loaded stages over the network. It accepts a coordinator's drive
// session, receives activations from the previous stage, queues forwards for the device, and sends
// the outputs on. It also lends device memory to other programs and switches a device between the
// two models of a pair.
//
// The agent imports this package. It must not import the store, placement or the coordinator. A
// Hosted stage owns its memory regions, its queue and its drive session. A drive session owns its
// runs and their conditioning. A connection's reader only queues frames and never waits for the
// device.
package serve

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Config configures a Server. Log may be nil.
type Config struct {
	Transport *transport.Host
	Hello     *pb.Hello // this agent: node, incarnation, protocol, op set
	// PeerFrom identifies the caller of an RPC by its certificate.
	PeerFrom func(ctx context.Context) (node, role string, err error)
	Facts    Facts
	Log      *slog.Logger
	// Taught is called after each forward that can calibrate its device. Feedback returns a device's
	// correction factor at the end of a run. Failed is called when a device fails. All three may be
	// nil and must not block.
	Taught   func(Forward)
	Feedback func(device, dtype string, elements uint64) *pb.Feedback
	Failed   func(device string, err error)
	// KernelFeedback is Feedback for a stage's set of fused kernels. If it is set, Feedback is not called.
	KernelFeedback func(device, dtype, kernels string, elements uint64) *pb.Feedback
	// Timed is called after each forward of the plan's size, also with offloaded blocks. It may be
	// nil and must not block.
	Timed func(Forward)
	// Link measures the link to a node. If it is nil, such requests are refused.
	Link func(ctx context.Context, peer string) (*pb.PeerLink, error)
	// Members serves the leaders of parallel stages in which this agent is a member. If it is nil,
	// such requests are refused.
	Members Members
	// Donor provides RAM for the stages of other nodes. If it is nil, such requests are refused.
	Donor Donor
	// Lending gives access to the devices whose memory can be lent. The zero value disables lending.
	Lending Lending
	// Usage returns the node's memory accounts. It may be nil and must not block.
	Usage func() *pb.NodeUsage
}

// Members serves the sessions that leaders of process groups open with this node.
type Members interface {
	// Need returns the memory that this node's members need on a session's device, and the RAM that
	// all of them need.
	Need(session engine.Session) (device, host tensor.Bytes)
	Serve(stream pb.StageService_MeetServer, node string) error
}

// Donor serves the sessions of nodes that offload blocks to this node's RAM.
type Donor interface {
	Serve(stream pb.StageService_DonateServer, node string) error
}

// Facts describes the agent's process for a stage's statistics.
type Facts struct {
	NodeName string
	PID      int64
	// Memory returns the process's peak resident bytes, or 0 if they are unknown.
	Memory func() uint64
}

// Roles of callers.
const (
	roleCoordinator = "coordinator"
	roleAgent       = "agent"
)

type key struct {
	deployment string // id
	epoch      uint64
	stage      uint32
}

// Server implements distorchv1.StageServiceServer.
type Server struct {
	pb.UnimplementedStageServiceServer
	cfg         Config
	log         *slog.Logger
	incarnation [16]byte
	queue       *transport.Queue
	usage       usage
	clocks      busyClocks
	started     time.Time
	lender      *lender

	mu     sync.Mutex
	hosted map[key]*Hosted
	pairs  map[[2]string]*pair // by Plan.Pair and device
}

// New validates the configuration and returns a Server.
func New(cfg Config) (*Server, error) {
	if cfg.Transport == nil || cfg.Hello == nil || cfg.PeerFrom == nil {
		return nil, errors.New("serve: transport, hello and peer lookup are all needed")
	}
	inc, err := transport.ParseID(cfg.Hello.Incarnation)
	if err != nil {
		return nil, fmt.Errorf("serve: own incarnation: %w", err)
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	s := &Server{cfg: cfg, log: cfg.Log, incarnation: inc, started: time.Now(), queue: cfg.Transport.NewQueue(), hosted: map[key]*Hosted{}, pairs: map[[2]string]*pair{}}
	s.lender = newLender(cfg.Lending, cfg.Facts.NodeName, s.tenants, s.lendFailed)
	s.lender.usage = &s.usage
	return s, nil
}

// Run dispatches received inputs to their stages and restores expired loans, until ctx ends.
func (s *Server) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	wg.Go(func() { s.lender.run(ctx) })
	for {
		select {
		case c, ok := <-s.queue.Completions():
			if !ok {
				return nil
			}
			if slot, ok := c.Region.Info().Tag.(*slot); ok {
				slot.hosted.arrived(slot, c.Imm)
			}
		case <-ctx.Done():
			return nil
		}
	}
}

// authorize returns the id of the calling node, or a gRPC error if it lacks the role.
func (s *Server) authorize(ctx context.Context, want, action string) (node string, err error) {
	node, role, err := s.cfg.PeerFrom(ctx)
	if err != nil {
		return "", status.Error(codes.Unauthenticated, err.Error())
	}
	if role != want {
		return "", status.Errorf(codes.PermissionDenied, "node %s with the role %s may not %s: that needs the role %s", node, role, action, want)
	}
	return node, nil
}

// find returns the stage that an attach request names, or a gRPC error with the reason.
func (s *Server) find(req *pb.AttachRequest) (*Hosted, error) {
	h := req.GetHello()
	own := s.cfg.Hello
	if mismatch := protocol.Compare(fmt.Sprintf("node %.40q", h.GetNode()), h.GetProtocolMax(), "this agent"); mismatch != nil {
		return nil, status.Error(codes.FailedPrecondition, mismatch.Error())
	}
	if req.ExpectIncarnation != "" && req.ExpectIncarnation != own.Incarnation {
		return nil, transport.Errorf(codes.FailedPrecondition, &pb.ErrorCause{Code: pb.ErrorCause_RESTARTED, Node: own.Node},
			"agent %s was restarted since the plan was made; the deployment is being placed again", s.cfg.Facts.NodeName)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if st := s.hosted[key{req.DeploymentId, req.Epoch, req.Stage}]; st != nil {
		return st, nil
	}
	for k := range s.hosted {
		if k.deployment == req.DeploymentId && k.epoch > req.Epoch {
			return nil, status.Errorf(codes.Aborted, "epoch %d of deployment %.80q is over, this agent runs epoch %d", req.Epoch, req.Deployment, k.epoch)
		}
	}
	return nil, status.Errorf(codes.NotFound, "stage %d of deployment %.80q at epoch %d is not loaded on %s", req.Stage, req.Deployment, req.Epoch, s.cfg.Facts.NodeName)
}

// Attach gives the previous stage the keys of this stage's input regions.
func (s *Server) Attach(ctx context.Context, req *pb.AttachRequest) (*pb.AttachResponse, error) {
	node, role, err := s.cfg.PeerFrom(ctx)
	if err != nil {
		return nil, status.Error(codes.Unauthenticated, err.Error())
	}
	h, err := s.find(req)
	if err != nil {
		return nil, err
	}
	if role != roleAgent || node != h.previous {
		return nil, status.Errorf(codes.PermissionDenied, "%s %s is not the stage before stage %d of %s", role, node, req.Stage, h.plan.Deployment)
	}
	if inc, err := transport.ParseID(req.GetHello().GetIncarnation()); err != nil || inc != h.prevInc {
		return nil, status.Errorf(codes.FailedPrecondition, "node %s was restarted since the plan of %s was made; the deployment is being placed again", node, h.plan.Deployment)
	}
	return h.attached(s.cfg.Hello), nil
}

// MeasureLink measures the link to another node for a coordinator.
func (s *Server) MeasureLink(ctx context.Context, req *pb.MeasureLinkRequest) (*pb.PeerLink, error) {
	if _, err := s.authorize(ctx, roleCoordinator, "measure links"); err != nil {
		return nil, err
	}
	if s.cfg.Link == nil {
		return nil, status.Errorf(codes.Unimplemented, "%s does not measure links", s.cfg.Facts.NodeName)
	}
	if s.usage.hasOpenRuns() {
		return nil, status.Errorf(codes.FailedPrecondition, "node %s is running or loading a model, which a measurement would disturb; try again when it is idle", s.cfg.Facts.NodeName)
	}
	l, err := s.cfg.Link(ctx, req.GetPeer())
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return l, nil
}

// Stats returns the statistics of a deployment's stages on this node.
func (s *Server) Stats(ctx context.Context, req *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
	if _, err := s.authorize(ctx, roleCoordinator, "read statistics"); err != nil {
		return nil, err
	}
	s.mu.Lock()
	var found []*Hosted
	for k, h := range s.hosted {
		if k.deployment == req.DeploymentId {
			found = append(found, h)
		}
	}
	s.mu.Unlock()
	slices.SortFunc(found, func(a, b *Hosted) int {
		return cmp.Or(cmp.Compare(a.key.epoch, b.key.epoch), cmp.Compare(a.key.stage, b.key.stage))
	})
	res := &pb.StageStatsResponse{}
	if req.GetUsage() {
		res.Usage = s.nodeUsage()
	}
	for _, h := range found {
		res.Stages = append(res.Stages, h.stats(""))
	}
	return res, nil
}

// Uses reports whether any hosted stage computes in an engine session.
func (s *Server) Uses(session engine.Session) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, h := range s.hosted {
		if h.uses(session) {
			return true
		}
	}
	return false
}

// PlannedMemory returns the predicted memory of all stages on a session's device.
func (s *Server) PlannedMemory(session engine.Session) tensor.Bytes {
	device, _ := s.needs(session)
	return device
}

// needs returns the predicted memory of all stages on a session's device, and of all stages in
// RAM, including their step caches.
func (s *Server) needs(session engine.Session) (device, host tensor.Bytes) {
	s.mu.Lock()
	defer s.mu.Unlock()
	turns := map[*pair]map[string]tensor.Bytes{} // device memory by pair and deployment
	for _, h := range s.hosted {
		n := h.stage.Need()
		if n.Device += h.stage.Kept(); h.shared != nil {
			n.Device += h.shared.Memory()
			n.Host += h.shared.HostMemory()
		}
		if h.turns != nil && h.turns.pair.byTurns() {
			p := h.turns.pair
			if turns[p] == nil {
				turns[p] = map[string]tensor.Bytes{}
			}
			before := largest(turns[p])
			turns[p][h.key.deployment] += n.Device
			n.Device = largest(turns[p]) - before
			n.Host += h.stage.Aside()
		}
		if h.session == session {
			device += n.Device
		}
		if h.session.Device().InRAM() {
			host += n.Device
		}
		host += n.Host
	}
	if s.cfg.Members != nil {
		own, all := s.cfg.Members.Need(session)
		device, host = device+own, host+all
	}
	return device, host
}

func largest(all map[string]tensor.Bytes) (n tensor.Bytes) {
	for _, x := range all {
		n = max(n, x)
	}
	return n
}

// Empty reports whether no stage is hosted.
func (s *Server) Empty() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.hosted) == 0
}

// Running reports whether any stage has an open run.
func (s *Server) Running() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, h := range s.hosted {
		h.mu.Lock()
		runs := len(h.runs)
		h.mu.Unlock()
		if runs > 0 {
			return true
		}
	}
	return false
}

// Donate serves a session in which another agent's stage offloads blocks to this node's RAM.
func (s *Server) Donate(stream pb.StageService_DonateServer) error {
	node, err := s.authorize(stream.Context(), roleAgent, "claim donor memory")
	if err != nil {
		return err
	}
	if s.cfg.Donor == nil {
		return status.Errorf(codes.Unimplemented, "%s gives no memory", s.cfg.Facts.NodeName)
	}
	return s.cfg.Donor.Serve(stream, node)
}

// Meet serves a session between the leader of a parallel stage and a member on this node.
func (s *Server) Meet(stream pb.StageService_MeetServer) error {
	node, err := s.authorize(stream.Context(), roleAgent, "join a process group")
	if err != nil {
		return err
	}
	if s.cfg.Members == nil {
		return status.Errorf(codes.Unimplemented, "%s shares no stages", s.cfg.Facts.NodeName)
	}
	return s.cfg.Members.Serve(stream, node)
}

// Drive serves an endpoint's drive session with one stage.
func (s *Server) Drive(stream pb.StageService_DriveServer) error {
	node, err := s.authorize(stream.Context(), roleCoordinator, "run forwards")
	if err != nil {
		return err
	}
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	req := first.GetAttach()
	if req == nil {
		return status.Error(codes.InvalidArgument, "the first command must be attach")
	}
	h, err := s.find(req)
	if err != nil {
		return err
	}
	return h.drive(stream, req, node)
}
