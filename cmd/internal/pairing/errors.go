// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import "errors"

// The errors that Join returns before an attempt begins.
var (
	ErrAlreadyMember = errors.New("this PC already belongs to a cluster")
	ErrAddress       = errors.New("enter the address that the other PC shows, such as 192.168.1.10")
	ErrUnreachable   = errors.New("cannot reach the other PC")
	ErrNotInviting   = errors.New("the other PC is not inviting; click \"Add a PC\" there, and upgrade its distorch if it has no such button; in a terminal, run `distorch pair` there")
)

// Reason is the error code of a failed attempt or invitation. Only the code is transmitted, so that an
// unauthenticated peer cannot put its own instructions on the screen.
type Reason string

// The reasons, with their values on the wire.
const (
	ErrBusy         Reason = "busy"
	ErrDigitsDiffer Reason = "digits_differ"
	ErrAborted      Reason = "aborted"
	ErrTimeout      Reason = "timeout"
	ErrProtocol     Reason = "protocol"
	ErrExpired      Reason = "expired"
	ErrNoAttempts   Reason = "no_attempts"
	ErrReplaced     Reason = "replaced"
	ErrNoToken      Reason = "no_token"
	ErrJoinFailed   Reason = "join_failed"
	ErrClock        Reason = "clock"
)

// Error returns a message that is valid on both PCs. An unknown code has the message of ErrProtocol.
func (r Reason) Error() string {
	switch r {
	case ErrBusy:
		return "the inviting PC is pairing with a different PC; reject those digits there unless that PC is yours, then try again"
	case ErrDigitsDiffer:
		return "the digits were rejected; different digits mean a wrong PC or an intercepted connection, so check the address before you try again"
	case ErrAborted:
		return "the other PC cancelled pairing, or the connection broke; try again"
	case ErrTimeout:
		return "pairing timed out; try again, and confirm the digits on both PCs within 5 minutes"
	case ErrExpired:
		return "no PC was added within 10 minutes; invite again"
	case ErrNoAttempts:
		return "the invitation ended after three failed attempts; invite again if they were yours, and otherwise look for an unknown device on your network"
	case ErrReplaced:
		return "a newer invitation replaced this one; continue in the window that opened it"
	case ErrNoToken:
		return "the inviting PC cannot create a join token; restart distorch there, then invite again; `distorch doctor` there shows the cause"
	case ErrClock:
		return "the date of one PC is wrong; compare the dates of both PCs, correct the wrong one, and try again"
	case ErrJoinFailed:
		return "the digits matched, but the new PC did not report that it joined; fix the error that it shows, then invite again"
	}
	return "the other PC sent an invalid pairing message; check its address, and install the same version of distorch on both PCs"
}

// findReason returns the code to transmit for an error. It is ErrAborted for an error without a code.
func findReason(err error) Reason {
	if reason, ok := errors.AsType[Reason](err); ok {
		return reason
	}
	return ErrAborted
}
