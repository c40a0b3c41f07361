// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// inBothOrders runs a test on an attempt that shows its digits, once with each side as first.
func inBothOrders(t *testing.T, test func(f *fixture, den, attic, first, second *side)) {
	for i := range 2 {
		simulate(t, func(f *fixture) {
			f.requireClosed()
			sides := []*side{f.invite(), f.join()}
			if a, b := <-sides[0].shown, <-sides[1].shown; a.Digits != b.Digits || a.Name != "attic" || b.Name != "den" {
				f.Fatalf("den shows %v, and attic %v", a, b)
			}
			test(f, sides[0], sides[1], sides[i], sides[1-i])
		})
	}
}

func TestPairingNeedsBothConfirmations(t *testing.T) {
	inBothOrders(t, func(f *fixture, den, attic, first, second *side) {
		first.answer <- true
		synctest.Wait()
		f.requireNothingStored(attic)
		if f.announcements.Load() != 1 {
			f.Error("the invitation is not announced")
		}
		second.answer <- true
		f.requireError(errors.Join(<-den.done, <-attic.done), nil)
		self := must(attic.dir.Load(identity.SlotNode)).Self()
		if self.Role != identity.RoleAgent || self.Cluster != f.creds.Self().Cluster || den.other != "attic" || attic.other != "den" {
			f.Errorf("%q paired with %q as %v", den.other, attic.other, self)
		}
		f.requireClosed()
	})
}

func TestRejectedDigits(t *testing.T) {
	inBothOrders(t, func(f *fixture, den, attic, first, second *side) {
		first.answer <- true
		synctest.Wait()
		second.answer <- false
		f.requireError(<-attic.done, ErrDigitsDiffer)
		f.requireError(<-den.failures, ErrDigitsDiffer)
		f.requireNothingStored(attic)
		f.requirePairing(den, f.join())
	})
}

func TestMissingConfirmationTimesOut(t *testing.T) {
	inBothOrders(t, func(f *fixture, den, attic, first, _ *side) {
		first.answer <- true
		f.requireError(<-attic.done, ErrTimeout)
		f.requireError(<-den.failures, ErrTimeout)
		f.requireNothingStored(attic)
	})
}

func TestCancelling(t *testing.T) {
	inBothOrders(t, func(f *fixture, den, attic, first, second *side) {
		first.answer <- true
		synctest.Wait()
		second.cancel()
		f.requireError(<-second.done, context.Canceled)
		if second == den {
			f.requireError(<-attic.done, ErrAborted)
			f.requireClosed()
		} else {
			f.requireError(<-den.failures, ErrAborted)
		}
		f.requireNothingStored(attic)
	})
}

func TestAttemptCountsAtTheNonce(t *testing.T) {
	simulate(t, func(f *fixture) {
		den, nonces := f.invite(), map[string]bool{}
		early := f.dial()
		for range 3 {
			p, nonce := f.commit(newNonce())
			nonces[string(nonce)] = true
			p.close(nil)
			synctest.Wait()
		}
		early.send(message{Type: typeCommit, Name: "attic", Value: newNonce()})
		f.requireAbort(early, ErrAborted)
		f.requireError(<-den.done, ErrNoAttempts)
		if len(nonces) != 3 || len(den.failures) != 2 {
			f.Errorf("%d distinct nonces and %d reported failures", len(nonces), len(den.failures))
		}
		f.requireClosed()
		f.requirePairing(f.invite(), f.join())
	})
}

func TestSimultaneousAttempts(t *testing.T) {
	simulate(t, func(f *fixture) {
		den := f.invite()
		f.dial() // an idle connection blocks no attempt
		all := []*side{f.join(), f.join(), f.join(), f.join(), f.join()}
		synctest.Wait()
		winner := slices.IndexFunc(all, func(s *side) bool { return len(s.shown) == 1 })
		for i, s := range all {
			if i != winner {
				f.requireError(<-s.done, ErrBusy)
			}
		}
		f.requirePairing(den, all[winner])
	})
}

func TestIdleConnectionsAreLimited(t *testing.T) {
	simulate(t, func(f *fixture) {
		den, first := f.invite(), f.dial()
		for range maxUncommitted - 1 {
			f.dial()
		}
		synctest.Wait()
		f.requireAbort(f.dial(), ErrAborted)
		f.requireAbort(first, ErrTimeout)
		synctest.Wait()
		f.requirePairing(den, f.join())
	})
}

func TestConfirmationNamesItsAttempt(t *testing.T) {
	simulate(t, func(f *fixture) {
		stream := must(f.client(identity.SlotOperator, identity.RoleOperator).Invite(f.ctx))
		must(stream.Recv())
		first := f.join()
		earlier := must(stream.Recv()).GetAttempt().GetId()
		first.cancel()
		if failure := must(stream.Recv()).GetFailure(); failure.GetAttemptsLeft() != 2 {
			f.Errorf("got %v, want 2 attempts left", failure)
		}
		second := f.join()
		second.answer <- true
		current := must(stream.Recv()).GetAttempt().GetId()
		stream.Send(&pb.InviteRequest{Attempt: earlier, Match: true})
		stream.Send(&pb.InviteRequest{Match: true})
		synctest.Wait()
		f.requireNothingStored(second)
		stream.Send(&pb.InviteRequest{Attempt: current, Match: true})
		f.requireError(<-second.done, nil)
	})
}

func TestInvitationExpires(t *testing.T) {
	simulate(t, func(f *fixture) {
		f.requireError(<-f.invite().done, ErrExpired)
		den := f.invite()
		time.Sleep(10*time.Minute - time.Second)
		attic := f.join()
		time.Sleep(2 * time.Second)
		f.requireClosed()
		f.requirePairing(den, attic)
	})
}

func TestNewInvitationReplacesTheOld(t *testing.T) {
	simulate(t, func(f *fixture) {
		old, attic := f.invite(), f.join()
		old.answer <- true
		den := f.invite()
		f.requireError(<-old.done, ErrReplaced)
		f.requireError(<-attic.done, ErrReplaced)
		f.requirePairing(den, f.join())
	})
}

func TestOnlyOperatorsInvite(t *testing.T) {
	simulate(t, func(f *fixture) {
		den := f.invite()
		for slot, role := range map[identity.Slot]identity.Role{identity.SlotNode: identity.RoleAgent, identity.SlotCoordinator: identity.RoleCoordinator, identity.SlotEtcd: identity.RoleEtcd} {
			if _, err := Invite(f.ctx, f.client(slot, role), Callbacks{}); status.Code(err) != codes.PermissionDenied {
				f.Errorf("%s: %v", role, err)
			}
		}
		f.requirePairing(den, f.join())
	})
}

func TestMemberCannotPairAgain(t *testing.T) {
	simulate(t, func(f *fixture) {
		den, attic := f.invite(), f.join()
		f.requirePairing(den, attic)
		den = f.invite()
		_, err := Join(f.ctx, attic.dir, f.address, "loft", attic.confirm)
		f.requireError(err, ErrAlreadyMember)
		synctest.Wait()
		if len(den.shown)+len(den.failures) > 0 {
			f.Error("the member used an attempt")
		}
	})
}

func TestFailureAfterConfirmationEndsTheInvitation(t *testing.T) {
	for _, want := range []error{ErrNoToken, ErrJoinFailed} {
		simulate(t, func(f *fixture) {
			f.isStoreDown.Store(errors.Is(want, ErrNoToken))
			den, attic := f.invite(), f.joinAt(f.address, "den")
			den.answer <- true
			attic.answer <- true
			f.requireError(<-den.done, want)
			if err := <-attic.done; !errors.As(err, new(*identity.NameTakenError)) {
				f.requireError(err, ErrNoToken)
			}
			f.requireError(CheckUnpaired(attic.dir), nil)
			f.requireClosed()
		})
	}
}
