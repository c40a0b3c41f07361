// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"cmp"
	"context"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Callbacks connect an invitation to the user. All are required, and no two run at the same time.
type Callbacks struct {
	// Opened receives the addresses that the user can type on the new PC.
	Opened  func(addresses []string)
	Confirm Confirm
	// Failed reports a failed attempt after which the invitation stays open.
	Failed func(err error, attemptsLeft int)
}

// Invite opens an invitation on a coordinator, and returns the name of the one node that joined. Cancelling
// ctx ends the invitation. The error is a Reason, the cause of ctx, or a gRPC status.
func Invite(ctx context.Context, coordinator pb.PairingClient, user Callbacks) (string, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := coordinator.Invite(ctx)
	if err != nil {
		return "", cmp.Or(context.Cause(ctx), err)
	}
	withdraw := func() {}
	for {
		response, err := stream.Recv()
		withdraw()
		if err != nil {
			return "", cmp.Or(context.Cause(ctx), err)
		}
		switch event := response.Event.(type) {
		case *pb.InviteResponse_Opened:
			user.Opened(event.Opened.Addresses)
		case *pb.InviteResponse_Attempt:
			a := event.Attempt
			withdraw = askUser(ctx, user.Confirm, Attempt{ID: a.Id, Name: a.Name, Address: a.Address, Digits: a.Digits}, func(isMatch bool) {
				_ = stream.Send(&pb.InviteRequest{Attempt: a.Id, Match: isMatch}) // Recv reports a broken stream
			})
		case *pb.InviteResponse_Failure:
			if event.Failure.AttemptsLeft == 0 {
				return "", Reason(event.Failure.Reason)
			}
			user.Failed(Reason(event.Failure.Reason), int(event.Failure.AttemptsLeft))
		case *pb.InviteResponse_Paired:
			return event.Paired, nil
		}
	}
}
