// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"errors"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestReason(t *testing.T) {
	parallel(t)
	for said, want := range map[string]string{
		`connection error: desc = "transport: Error while dialing: dial tcp 127.0.0.1:7800: connect: connection refused"`:                             "connection refused",
		`connection error: desc = "transport: Error while dialing: dial tcp 10.0.0.2:7800: i/o timeout"`:                                              "dial tcp 10.0.0.2:7800: i/o timeout",
		`connection error: desc = "transport: authentication handshake failed: read tcp 10.0.0.1:570->10.0.0.2:7800: read: connection reset by peer"`: "connection reset by peer",
		"error reading from server: EOF": "the connection broke: EOF",
		"the stage was freed":            "the stage was freed",
	} {
		if got := Reason(status.Error(codes.Unavailable, said)); got != want {
			t.Errorf("%s: %q, want %q", said, got, want)
		}
	}
	if got := Reason(errors.New("full")); got != "full" {
		t.Errorf("an error of ours: %q", got)
	}
}
