// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"context"
	"log/slog"
	"net"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// Service is a coordinator's Pairing service. All exported fields except RemovePrevious are required.
type Service struct {
	pb.UnimplementedPairingServer

	Name      string // of this PC; a valid node name
	Addresses func() []string
	// Listen enables identity.ALPNPair until the listener is closed.
	Listen func() (net.Listener, error)
	// Announce advertises the invitation until ctx ends.
	Announce func(ctx context.Context)
	// CreateToken is called with the context of the operator's stream.
	CreateToken func(context.Context, *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error)
	// RemovePrevious removes the node that a confirmed PC was before its reinstallation, so that the PC gets its name
	// back. It is called with the context of the operator's stream, and the PC's name and IP address.
	RemovePrevious func(ctx context.Context, name, host string) error
	Log            *slog.Logger

	endLatest atomic.Pointer[func()] // ends the latest invitation and waits for it
}

// Invite runs one invitation. It ends with the operator's stream, so no invitation stays open unattended.
func (s *Service) Invite(stream pb.Pairing_InviteServer) error {
	caller, err := identity.PeerFromContext(stream.Context())
	if err != nil {
		return status.Error(codes.Unauthenticated, err.Error())
	}
	if caller.Role != identity.RoleOperator {
		return status.Errorf(codes.PermissionDenied, "%s may not invite a PC; use an operator's identity", caller)
	}
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	done := make(chan struct{})
	defer close(done)
	end := func() { cancel(ErrReplaced); <-done }
	if endPrevious := s.endLatest.Swap(&end); endPrevious != nil {
		(*endPrevious)()
	}
	ln, err := s.Listen()
	if err != nil {
		return status.Errorf(codes.Unavailable, "the coordinator cannot accept pairing: %v; restart it", err)
	}
	op := operator{stream: stream, answers: make(chan *pb.InviteRequest), cancel: cancel}
	go op.readAnswers(ctx) // gRPC ends its Recv when this handler returns
	op.send(&pb.InviteResponse{Event: &pb.InviteResponse_Opened{Opened: &pb.PairingOpened{Addresses: s.Addresses()}}})
	inv := invitation{name: s.Name, confirm: op.confirm, failed: op.reportFailure, createToken: s.createAgentToken, announce: s.Announce, log: s.Log}
	inv.removePrevious = s.RemovePrevious
	if name, err := inv.run(ctx, ln); err != nil {
		op.reportFailure(err, 0)
	} else {
		op.send(&pb.InviteResponse{Event: &pb.InviteResponse_Paired{Paired: name}})
	}
	return nil
}

func (s *Service) createAgentToken(ctx context.Context) (string, error) {
	response, err := s.CreateToken(ctx, &pb.CreateTokenRequest{Ttl: durationpb.New(tokenTTL), Uses: 1})
	return response.GetToken(), err
}

// operator adapts the stream to an invitation's callbacks. A stream error cancels the invitation.
type operator struct {
	stream  pb.Pairing_InviteServer
	answers chan *pb.InviteRequest
	cancel  context.CancelCauseFunc
}

func (o operator) readAnswers(ctx context.Context) {
	for {
		answer, err := o.stream.Recv()
		if err != nil {
			o.cancel(err)
			return
		}
		select {
		case o.answers <- answer:
		case <-ctx.Done():
			return
		}
	}
}

func (o operator) send(event *pb.InviteResponse) {
	if err := o.stream.Send(event); err != nil {
		o.cancel(err)
	}
}

// confirm implements Confirm. It ignores late answers to earlier attempts.
func (o operator) confirm(ctx context.Context, a Attempt) bool {
	o.send(&pb.InviteResponse{Event: &pb.InviteResponse_Attempt{Attempt: &pb.PairingAttempt{Id: a.ID, Name: a.Name, Address: a.Address, Digits: a.Digits}}})
	for {
		select {
		case answer := <-o.answers:
			if answer.Attempt == a.ID {
				return answer.Match
			}
		case <-ctx.Done():
			return false
		}
	}
}

func (o operator) reportFailure(err error, attemptsLeft int) {
	o.send(&pb.InviteResponse{Event: &pb.InviteResponse_Failure{Failure: &pb.PairingFailure{Reason: string(findReason(err)), AttemptsLeft: uint32(attemptsLeft)}}})
}
