// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/problems"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// guestStartTimeout is how long an agent may take to end an earlier guest child and to start the next one.
const guestStartTimeout = 20 * time.Second

// GuestError is the refusal of a request for jobs. Its code is one of the HTTPS endpoint.
type GuestError struct {
	Code    string
	Message string
	Details map[string]any // may be nil
}

func (e *GuestError) Error() string { return e.Message }

// DirectJobsOf returns whether a node runs a client's jobs: accepted, not_allowed or no_comfyui. It returns ""
// for an agent that speaks another protocol.
func DirectJobsOf(n *pb.NodeRecord, client string) string {
	switch jobs := n.GetDirectJobs(); {
	case problems.CompareProtocol(n) != nil:
		return ""
	case !jobs.GetHasCommand():
		return "no_comfyui"
	case !slices.Contains(jobs.GetClients(), client):
		return "not_allowed"
	}
	return "accepted"
}

// checkGuestService returns a *GuestError for an agent that speaks another protocol.
func checkGuestService(n *pb.NodeRecord) error {
	if m := problems.CompareProtocol(n); m != nil {
		return &GuestError{Code: "old_agent", Message: m.Error()}
	}
	return nil
}

// OpenGuest starts a guest child on a node's device for the client of OnBehalf, and returns the stream of its frames.
// Idle models of the model cache leave that device first. Those of this client also leave the node's RAM, because the
// child loads the same files. The end of ctx ends the stream and the child. One goroutine may read while another
// writes. Errors are *GuestError or gRPC's.
func (c *Coordinator) OpenGuest(ctx context.Context, node, device string) (io.ReadWriter, error) {
	n, err := c.findGuestHost(ctx, node)
	if err != nil {
		return nil, err
	}
	// The agent decides on the consent. A client that it will refuse must not evict anything.
	isListed := slices.ContainsFunc(n.GetDevices(), func(d *pb.Device) bool { return d.GetName() == device })
	if isListed && DirectJobsOf(n, clientOf(ctx)) == "accepted" {
		client := clientOf(ctx)
		isOwn := func(owner string) bool { return owner == client }
		if _, err := c.cache.FreeDevices(ctx, client, []string{n.GetName() + "/" + device}, isOwn); err != nil {
			return nil, toStatus(err)
		}
	}
	return c.startGuest(ctx, n, &pb.GuestInput{Client: clientOf(ctx), Device: naming.Printable(device)})
}

// findGuestHost returns the record of a node that can start a guest child.
func (c *Coordinator) findGuestHost(ctx context.Context, node string) (*pb.NodeRecord, error) {
	st, id, err := c.readWithNode(ctx, node)
	if err != nil {
		return nil, err
	}
	n := st.Nodes[id].Value
	if err := checkGuestService(n); err != nil {
		return nil, err
	}
	if n.GetStopping() || st.Cordons[id].Value != nil {
		return nil, status.Errorf(codes.Unavailable, "%s is stopping or cordoned, and takes no new work", n.GetName())
	}
	return n, nil
}

// startGuest calls the agent, and waits for it to accept the stream.
func (c *Coordinator) startGuest(ctx context.Context, n *pb.NodeRecord, first *pb.GuestInput) (io.ReadWriter, error) {
	if c.cfg.RunGuest == nil {
		return nil, agentError(agents.ErrUnconfigured)
	}
	ctx, cancel := context.WithCancelCause(ctx) // After a success, the caller's context ends it.
	defer time.AfterFunc(guestStartTimeout, func() { cancel(errors.New("it does not answer")) }).Stop()
	stream, err := c.cfg.RunGuest(ctx, n.GetAddress(), n.GetId())
	var answer *pb.GuestOutput
	if err == nil {
		_ = stream.Send(first) // Recv has the error.
		answer, err = stream.Recv()
	}
	switch {
	case err != nil && ctx.Err() != nil:
		return nil, describeUnreachable(n, context.Cause(ctx))
	case err != nil:
		return nil, describeUnreachable(n, err)
	case answer.GetRefusal() != "":
		message := plaintext.Truncate(naming.Printable(answer.GetMessage()), maxErrorBytes, "…")
		if answer.GetRefusal() == "low_ram" { // The endpoint documents this refusal as a reason of "unavailable".
			return nil, &GuestError{Code: "unavailable", Message: message, Details: map[string]any{"reason": "low_ram"}}
		}
		if !slices.Contains([]string{"not_allowed", "no_comfyui", "not_found", "paused", "busy"}, answer.GetRefusal()) {
			return nil, status.Error(codes.Unavailable, message)
		}
		return nil, &GuestError{Code: answer.GetRefusal(), Message: message}
	}
	return &guestStream{stream: stream}, nil
}

// describeUnreachable returns the error of a failed call to an agent.
func describeUnreachable(n *pb.NodeRecord, err error) error {
	return status.Error(codes.Unavailable, fmt.Sprintf("cannot call the agent of %s at %s: %s; run `distorch doctor` there",
		n.GetName(), n.GetAddress(), transport.Reason(err)))
}

// guestStream presents the messages of Guests.Run as bytes.
type guestStream struct {
	stream pb.Guests_RunClient
	unread []byte // of the latest message
}

func (s *guestStream) Read(data []byte) (int, error) {
	for len(s.unread) == 0 {
		message, err := s.stream.Recv()
		if err != nil {
			return 0, err
		}
		s.unread = message.GetData()
	}
	n := copy(data, s.unread)
	s.unread = s.unread[n:]
	return n, nil
}

func (s *guestStream) Write(data []byte) (int, error) {
	if err := s.stream.Send(&pb.GuestInput{Data: data}); err != nil {
		return 0, err
	}
	return len(data), nil
}
