// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/internal/guest"
	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// DirectJobs configures the guest children, which run other PCs' jobs with this PC's ComfyUI. The zero value runs none.
type DirectJobs struct {
	Command     []string // starts a guest child
	Clients     []string // the names of the clients that may send jobs
	Dir         string   // for the children's scratch folders; the agent deletes it at its start
	SecretFiles []string // that a child must not read

	// AllowsAllNodes lets the clients' jobs use the nodes of all installed packs, and compilers.
	AllowsAllNodes bool
	// KernelsDir keeps the compilers' kernels. Without AllowsAllNodes, the agent deletes it at its start.
	KernelsDir string

	// ReadRAM returns the state of the machine's RAM. If it is set, no child runs below the RAM reserve.
	ReadRAM func() (device.Memory, error)
}

func (a *Agent) describeDirectJobs() *pb.DirectJobs {
	cfg := a.cfg.DirectJobs
	hasCommand := len(cfg.Command) > 0
	return &pb.DirectJobs{
		HasCommand: hasCommand, Clients: cfg.Clients, ConfinesReads: hasCommand && guest.CanConfineReads(),
		AllowsAllNodes: cfg.AllowsAllNodes,
	}
}

// newGuestHost returns the owner of the guest children.
func (a *Agent) newGuestHost() *guest.Host {
	cfg := a.cfg.DirectJobs
	return guest.NewHost(guest.Config{
		NodeName: a.cfg.Credentials.Self().Name, Command: cfg.Command, Clients: cfg.Clients, Dir: cfg.Dir,
		SecretFiles: cfg.SecretFiles, Log: a.log, CheckDevice: a.checkGuestDevice, CheckUnused: a.checkUnused,
		ReadRAM: cfg.ReadRAM, RAMReserve: a.cfg.Reserve, AllowsAllNodes: cfg.AllowsAllNodes, KernelsDir: cfg.KernelsDir,
		NewFiles: func() guest.Files { return a.files.NewPins() },
		BeginJob: func() func() { return a.serve.Open() },
		FreeGPU: func(ctx context.Context) {
			a.serve.Occupy()() // cancels a running recalibration or kernel trial
			a.unloadComfyUI(ctx)
		},
	})
}

// checkGuestDevice implements guest.Config.CheckDevice. A lost device is allowed, because a child opens it by itself.
func (a *Agent) checkGuestDevice(device string) (*guest.GPU, error) {
	node := a.cfg.Credentials.Self().Name
	if !a.registered.Load() {
		return nil, &guest.Error{Code: guest.Busy, Message: node + " is still starting; try again later"}
	}
	for _, f := range a.announced.Load().GetProblems() {
		if problems.IsAboutProtocol(f) {
			return nil, &guest.Error{Code: guest.Busy, Message: f.GetText() + "; " + f.GetMend()}
		}
	}
	u, err := a.findDevice(device)
	if err != nil {
		return nil, &guest.Error{Code: guest.NotFound, Message: node + ": " + err.Error()}
	}
	return guest.DescribeGPU(string(u.info.ID), u.info.Kind, u.info.Model, u.info.UUID), nil
}

// checkUnused implements guest.Config.CheckUnused.
func (a *Agent) checkUnused(device string) error {
	u, err := a.findDevice(device)
	if err != nil {
		return err
	}
	// A load hosts its stage before it ends, so the loads are read first.
	isLoading := u.loads.Load() > 0
	if s, err := u.open(); isLoading || err == nil && a.serve.Uses(s) || !a.groups.Empty() {
		node := a.cfg.Credentials.Self().Name
		message := fmt.Sprintf("the agent of %s has a model on %s; try again when that is unloaded", node, device)
		return &guest.Error{Code: guest.Busy, Message: message}
	}
	return nil
}

// pauseGuests ends the children on paused GPUs, and all of them if the node is paused. It does not let a job finish,
// because its client computes it instead.
func (a *Agent) pauseGuests(isNodePaused bool) {
	for _, u := range a.devices {
		a.guests.SetPaused(string(u.info.ID), isNodePaused || u.readOtherUse().isPaused)
	}
}

// isIdle is serve.Server.Idle, and is also false while a guest child holds a GPU.
func (a *Agent) isIdle() (bool, <-chan struct{}) {
	if exited := a.guests.Running(); exited != nil {
		return false, exited
	}
	return a.serve.Idle()
}

// guestService implements pb.GuestsServer for coordinators.
type guestService struct {
	pb.UnimplementedGuestsServer
	agent *Agent
}

// Run serves one guest child.
func (s *guestService) Run(stream pb.Guests_RunServer) error {
	if _, err := authorize(stream.Context(), identity.RoleCoordinator, "start a guest child"); err != nil {
		return err
	}
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	input, received := io.Pipe()
	defer input.Close()
	go func() { received.CloseWithError(receiveGuestInput(received, stream)) }() // Only the call's end interrupts Recv.
	err = s.agent.guests.Serve(stream.Context(), guest.Stream{
		Client: first.GetClient(), Device: first.GetDevice(), Input: input, Output: guestOutput{stream},
		Accept: func() error { return stream.Send(&pb.GuestOutput{}) },
	})
	if refusal, ok := errors.AsType[*guest.Error](err); ok {
		return stream.Send(&pb.GuestOutput{Refusal: string(refusal.Code), Message: validUTF8(refusal.Message)})
	}
	return err
}

// receiveGuestInput writes the data of a stream's messages until an error.
func receiveGuestInput(w io.Writer, stream pb.Guests_RunServer) error {
	for {
		message, err := stream.Recv()
		if err != nil {
			return err
		}
		if _, err := w.Write(message.GetData()); err != nil {
			return err
		}
	}
}

// guestOutput sends each Write as one message.
type guestOutput struct{ stream pb.Guests_RunServer }

func (o guestOutput) Write(data []byte) (int, error) {
	if err := o.stream.Send(&pb.GuestOutput{Data: data}); err != nil {
		return 0, err
	}
	return len(data), nil
}

// IdentifyFiles describes files of this node's model folders.
func (s *guestService) IdentifyFiles(
	ctx context.Context, req *pb.IdentifyFilesRequest,
) (*pb.IdentifyFilesResponse, error) {
	if _, err := authorize(ctx, identity.RoleCoordinator, "identify model files"); err != nil {
		return nil, err
	}
	return &pb.IdentifyFilesResponse{Files: s.agent.files.Identify(ctx, req.GetFiles())}, nil
}

// CheckFiles reports which files a guest child would find.
func (s *guestService) CheckFiles(ctx context.Context, req *pb.CheckFilesRequest) (*pb.CheckFilesResponse, error) {
	if _, err := authorize(ctx, identity.RoleCoordinator, "check model files"); err != nil {
		return nil, err
	}
	return &pb.CheckFilesResponse{States: s.agent.files.Check(ctx, req.GetFiles())}, nil
}

// offerService implements pb.OffersServer for coordinators.
type offerService struct {
	pb.UnimplementedOffersServer
	agent *Agent
}

// ListOfferedFiles lists this node's model files for a client that has its owner's consent.
func (s *offerService) ListOfferedFiles(
	ctx context.Context, req *pb.ListOfferedFilesRequest,
) (*pb.ListOfferedFilesResponse, error) {
	if _, err := authorize(ctx, identity.RoleCoordinator, "list offered model files"); err != nil {
		return nil, err
	}
	err := s.agent.guests.CheckConsent(req.GetClient())
	if refusal, ok := errors.AsType[*guest.Error](err); ok {
		return &pb.ListOfferedFilesResponse{Refusal: string(refusal.Code), Message: validUTF8(refusal.Message)}, nil
	} else if err != nil {
		return nil, err
	}
	return &pb.ListOfferedFilesResponse{Files: s.agent.files.ListOffered(req.GetNames())}, nil
}
