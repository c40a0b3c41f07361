// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Lending gives the server access to the devices whose memory it can lend.
type Lending struct {
	// Device returns the session of a device, or an error that lists the available devices.
	Device func(name string) (engine.Session, error)
	// Resolve returns the name of a device that a request gives by name or UUID. It may be nil.
	Resolve func(ctx context.Context, device string) string
	// Refresh reads a device's free memory before a request is handled. Restored is called when a
	// loan has ended. Both may be nil.
	Refresh, Restored func(ctx context.Context, device string)
	// Unused returns the part of a loan that the borrower has not taken yet. If it is nil, that is
	// the whole loan.
	Unused func(device string, lent tensor.Bytes) tensor.Bytes
	// Bus returns the bandwidth from RAM to the device in bytes per second, or 0 if it was not measured.
	Bus func(name string) float64
	// GiveUp evicts and disables the step caches until resume is called. It may be nil.
	GiveUp func() (resume func())
	// EvictIdle evicts the weights that evicted models retain on a device, until free bytes are unused.
	// It may be nil.
	EvictIdle func(ctx context.Context, session engine.Session, free tensor.Bytes) error
	// Followers returns the tenants on a device that the server does not host. It may be nil.
	Followers func(device string) []FollowerTenant
	// Changed is called when the amount lent of a device changes. It may be nil.
	Changed func(device string, lent tensor.Bytes)
}

const (
	// restoreRetryInterval is the pause between attempts to reclaim memory that is still in use.
	restoreRetryInterval = 2 * time.Second
	maxLendFor           = 30 * 24 * time.Hour
)

// Tenant is a stage or a member that can free device memory for other programs.
type Tenant interface {
	Lend(ctx context.Context, n tensor.Bytes) (freed tensor.Bytes, err error)
	Restore(ctx context.Context) error
	// Lendable returns the maximum that Lend can free now.
	Lendable() tensor.Bytes
	// Streamed returns the bytes that are transferred to the device in each forward.
	Streamed() tensor.Bytes
}

// FollowerTenant is a Tenant in a group that another member leads. Its methods may be called after it has been freed.
type FollowerTenant struct {
	Tenant
	Plan  *pb.Plan
	Stage uint32 // its index in Plan
}

// lent is a tenant with the data that is needed to forecast its forward time.
type lent struct {
	Tenant
	deployment string
	epoch      uint64
	stage      uint32
	compute    float64 // compute time of one forward, in seconds
	release    func()
}

// newLent returns a tenant with the forecast compute time of its stage.
func newLent(t Tenant, plan *pb.Plan, stage uint32, release func()) lent {
	f := plan.Stages[stage].GetForecast()
	return lent{Tenant: t, deployment: plan.Deployment, epoch: plan.Epoch, stage: stage, release: release, compute: f.GetComputeSeconds() + f.GetExpandSeconds()}
}

// lender tracks the memory lent of each device. It handles one call at a time.
type lender struct {
	cfg    Lending
	node   string
	stages func(device string) []lent // the stages stay open until their release is called
	failed func(device string, err error)
	usage  *usage // records whether any memory is lent; may be nil

	calls longlock.RWMutex

	mu   sync.Mutex
	lent map[string]*loan
	wake chan struct{} // signalled when a loan changes, so that run resets its timer
}

// loan is the memory of one device that is left to other programs.
type loan struct {
	bytes tensor.Bytes
	until time.Time // the expiry; zero if the loan lasts until it is restored
}

func newLender(cfg Lending, node string, stages func(string) []lent, failed func(string, error)) *lender {
	return &lender{cfg: cfg, node: node, stages: stages, failed: failed, lent: map[string]*loan{}, wake: make(chan struct{}, 1)}
}

// bytes returns the amount that is lent of a device.
func (l *lender) bytes(device string) tensor.Bytes {
	l.mu.Lock()
	defer l.mu.Unlock()
	if x := l.lent[device]; x != nil {
		return x.bytes
	}
	return 0
}

// set records a device's loan. A nil x ends the loan.
func (l *lender) set(device string, x *loan) {
	l.mu.Lock()
	if x == nil {
		delete(l.lent, device)
	} else {
		l.lent[device] = x
	}
	if l.usage != nil {
		l.usage.setLending(len(l.lent) > 0)
	}
	l.mu.Unlock()
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// handle executes a request to lend or restore memory. It returns gRPC status errors.
func (l *lender) handle(ctx context.Context, req *pb.LendRequest) (*pb.LendResponse, error) {
	l.calls.Lock()
	defer l.calls.Unlock()
	began := time.Now()
	session, err := l.cfg.Device(req.GetDevice())
	if err != nil {
		return nil, status.Errorf(codes.NotFound, "node %s: %s", l.node, err)
	}
	if l.cfg.Refresh != nil {
		l.cfg.Refresh(ctx, req.Device)
	}
	if l.cfg.GiveUp != nil {
		defer l.cfg.GiveUp()()
	}
	defer l.notify(req.Device, l.bytes(req.Device))
	tenants := l.stages(req.Device)
	defer func() {
		for _, t := range tenants {
			t.release()
		}
	}()
	rows := make([]*pb.LentStage, len(tenants))
	for i, t := range tenants {
		rows[i] = &pb.LentStage{Deployment: t.deployment, Epoch: t.epoch, Stage: t.stage, ComputeSeconds: t.compute, BeforeSeconds: l.forecast(req.Device, t)}
	}
	if req.Restore {
		err = l.restore(ctx, req.Device, tenants, rows)
	} else {
		err = l.lend(ctx, req, session, tenants, rows)
	}
	if err != nil {
		return nil, err
	}
	for i, t := range tenants {
		rows[i].StreamedBytes, rows[i].AfterSeconds = uint64(t.Streamed()), l.forecast(req.Device, t)
	}
	res := &pb.LendResponse{Node: l.node, Device: req.Device, Took: durationpb.New(time.Since(began)), Stages: rows}
	used, limit := account(session)
	res.FreeBytes = uint64(max(limit-used, 0))
	l.mu.Lock()
	defer l.mu.Unlock()
	if x := l.lent[req.Device]; x != nil {
		res.LentBytes = uint64(x.bytes)
		if !x.until.IsZero() {
			res.Left = durationpb.New(time.Until(x.until))
		}
	}
	return res, nil
}

// notify calls Changed if the amount lent differs from before.
func (l *lender) notify(device string, before tensor.Bytes) {
	if now := l.bytes(device); now != before && l.cfg.Changed != nil {
		l.cfg.Changed(device, now)
	}
}

// forecast returns a forward's predicted seconds. Transfers overlap computation, so the longer of
// the two counts.
func (l *lender) forecast(device string, t lent) float64 {
	n := t.Streamed()
	if n == 0 {
		return t.compute
	}
	if bus := l.cfg.Bus(device); bus > 0 {
		return max(t.compute, float64(n)/bus)
	}
	return 0
}

// account returns a device's used memory and its limit. Without a limit, it returns the device's
// total memory as the limit.
func account(s engine.Session) (used, limit tensor.Bytes) {
	used, _, limit = s.Account()
	return used, cmp.Or(limit, s.Device().Memory)
}

// lend records a loan and makes the requested amount free. It uses free memory first, then evicts
// idle weights, and then offloads blocks of the tenants.
func (l *lender) lend(ctx context.Context, req *pb.LendRequest, session engine.Session, tenants []lent, rows []*pb.LentStage) error {
	device, want, d := req.Device, tensor.Bytes(req.Bytes), req.Duration.AsDuration()
	switch {
	case want <= 0:
		return status.Errorf(codes.InvalidArgument, "%d bytes of device %s are asked for; say how many with --bytes, or --restore", req.Bytes, device)
	case d < 0 || d > maxLendFor:
		return status.Errorf(codes.InvalidArgument, "memory is lent for up to %.0fh, not for %gh", maxLendFor.Hours(), d.Hours())
	case session.Device().InRAM():
		return status.Errorf(codes.FailedPrecondition, "device %s of node %s computes in the node's RAM; agent.memory says how much of that distorch uses", device, l.node)
	}
	until := time.Time{}
	if d > 0 {
		until = time.Now().Add(d)
	}
	had := l.bytes(device)
	if want <= had { // the loan already covers the request, so only the expiry changes
		l.set(device, &loan{had, until})
		return nil
	}
	if l.cfg.EvictIdle != nil {
		if err := l.cfg.EvictIdle(ctx, session, want); err != nil {
			return status.Errorf(codes.Unavailable, "node %s: %s", l.node, err)
		}
	}
	used, limit := account(session)
	free, can := max(limit-used, 0), tensor.Bytes(0)
	if want > free {
		for _, t := range tenants {
			can += t.Lendable()
		}
	}
	if want > free+can {
		return status.Errorf(codes.ResourceExhausted, "device %s of node %s has %v for distorch, of which it can lend %v at most: %v are free and %v of blocks can be offloaded; asked %v",
			device, l.node, limit, free+can, free, can, want)
	}
	// Record the loan first, so that stages that load from now on leave the memory free.
	l.set(device, &loan{want, until})
	var errs []error
	for i, t := range tenants {
		used, limit := account(session)
		need := want - max(limit-used, 0)
		if need <= 0 {
			break
		}
		if t.Lendable() <= 0 {
			continue
		}
		freed, err := t.Lend(ctx, need)
		rows[i].MovedBytes = uint64(max(freed, 0))
		errs = append(errs, err)
	}
	used, limit = account(session)
	if short := want - max(limit-used, 0); short > 0 {
		l.set(device, &loan{max(limit-used, had), until})
		return status.Errorf(codes.ResourceExhausted, "device %s of node %s: %v of %v are free, %v more could not be freed: %v; \"distorch lend --restore\" takes them back",
			device, l.node, max(limit-used, 0), want, short, errors.Join(errs...))
	}
	return nil
}

// restore moves the tenants' blocks back to the device and ends the loan.
func (l *lender) restore(ctx context.Context, device string, tenants []lent, rows []*pb.LentStage) error {
	for i, t := range tenants {
		was := t.Streamed()
		if err := t.Restore(ctx); err != nil {
			return status.Errorf(codes.FailedPrecondition, "device %s of node %s: stage %d of %s: %s; free the memory and ask again", device, l.node, t.stage, t.deployment, err)
		}
		rows[i].MovedBytes = uint64(max(was-t.Streamed(), 0))
	}
	l.set(device, nil)
	if l.cfg.Restored != nil {
		l.cfg.Restored(ctx, device)
	}
	return nil
}

// run restores each loan when it expires, until ctx ends.
func (l *lender) run(ctx context.Context) {
	timer := time.NewTimer(time.Hour)
	defer timer.Stop()
	for {
		device, at := l.due()
		if !at.IsZero() {
			timer.Reset(max(time.Until(at), 0))
		}
		select {
		case <-timer.C:
		case <-l.wake:
			continue
		case <-ctx.Done():
			return
		}
		if at.IsZero() || time.Now().Before(at) {
			continue
		}
		if _, err := l.handle(ctx, &pb.LendRequest{Device: device, Restore: true}); err != nil && ctx.Err() == nil {
			l.failed(device, err)
			l.postpone(device, at)
		}
	}
}

// due returns the loan that expires first. at is zero if no loan has an expiry.
func (l *lender) due() (device string, at time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for name, x := range l.lent {
		if !x.until.IsZero() && (at.IsZero() || x.until.Before(at)) {
			device, at = name, x.until
		}
	}
	return device, at
}

// postpone schedules a retry of a failed restore, unless the loan's expiry has changed meanwhile.
func (l *lender) postpone(device string, was time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if x := l.lent[device]; x != nil && x.until.Equal(was) {
		x.until = time.Now().Add(restoreRetryInterval)
	}
}

// Lend frees device memory for other programs, or reclaims it.
func (s *Server) Lend(ctx context.Context, req *pb.LendRequest) (*pb.LendResponse, error) {
	if _, err := s.authorize(ctx, roleCoordinator, "request a memory loan"); err != nil {
		return nil, err
	}
	if s.cfg.Lending.Device == nil {
		return nil, status.Errorf(codes.Unimplemented, "%s lends no memory", s.cfg.Facts.NodeName)
	}
	if s.cfg.Lending.Resolve != nil {
		req.Device = s.cfg.Lending.Resolve(ctx, req.GetDevice())
	}
	return s.lender.handle(ctx, req)
}

// Lent returns the device memory that is currently lent.
func (s *Server) Lent(device string) tensor.Bytes { return s.lender.bytes(device) }

// UnusedLoan returns the lent memory that stages must leave free in the device's account. The
// account's limit already excludes the rest of the loan.
func (s *Server) UnusedLoan(device string) tensor.Bytes {
	lent := s.Lent(device)
	if lent == 0 || s.lender.cfg.Unused == nil {
		return lent
	}
	return s.lender.cfg.Unused(device, lent)
}

// tenants returns the single-device stages and the sharded members on a device. Each stays open until the caller calls
// its release.
func (s *Server) tenants(device string) (out []lent) {
	if followers := s.cfg.Lending.Followers; followers != nil {
		for _, f := range followers(device) {
			out = append(out, newLent(f.Tenant, f.Plan, f.Stage, func() {}))
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for k, h := range s.hosted {
		if string(h.session.Device().ID) != device {
			continue
		}
		h.mu.Lock()
		if tenant := h.tenant(); !h.closed && tenant != nil {
			h.wg.Add(1)
			x := newLent(tenant, h.plan, k.stage, h.wg.Done)
			if n := h.forwards.Load(); n > 0 {
				x.compute = time.Duration(h.compute.Load()).Seconds() / float64(n)
			}
			out = append(out, x)
		}
		h.mu.Unlock()
	}
	slices.SortFunc(out, func(a, b lent) int {
		return cmp.Or(cmp.Compare(a.deployment, b.deployment), cmp.Compare(a.epoch, b.epoch), cmp.Compare(a.stage, b.stage))
	})
	return out
}

func (s *Server) lendFailed(device string, err error) {
	s.log.Warn("cannot reclaim lent memory yet", "device", device, "error", fmt.Sprint(status.Convert(err).Message()))
}
