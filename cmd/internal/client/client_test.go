// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package client

import (
	"context"
	"errors"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// A coordinator that is silent keeps nobody from the next; the first that answers counts.
func TestRace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		got, _ := firstReachable(t.Context(), []string{"silent", "off", "on", "later"}, func(ctx context.Context, a string) error {
			switch a {
			case "silent":
				<-ctx.Done()
				return ctx.Err()
			case "off":
				return syscall.ECONNREFUSED
			}
			return nil
		})
		if took := time.Since(began); got != "on" || took != headStart {
			t.Errorf("%q after %v", got, took)
		}
		if got, failed := firstReachable(t.Context(), []string{"a", "b"}, func(context.Context, string) error { return syscall.ECONNREFUSED }); got != "" || len(failed) != 1 {
			t.Errorf("%q, %v", got, failed)
		}
	})
}

// A coordinator is known by several addresses; where it does not run, that is said once.
func TestAddressesThatFailAlike(t *testing.T) {
	dial := func(err error) error {
		return cause(t.Context(), &net.OpError{Op: "dial", Net: "tcp", Err: err})
	}
	off := os.NewSyscallError("connect", syscall.ECONNREFUSED)
	var f failures
	f = f.with("192.168.1.10:7801", dial(off)).with("den:7801", dial(errors.New("no such host"))).with("127.0.0.1:7801", dial(off))
	want := "coordinator 192.168.1.10:7801, 127.0.0.1:7801 cannot be reached: nothing listens there; start it with `distorch up`, or name another with --coordinator\n" +
		"coordinator den:7801 cannot be reached: no such host; is it running there? --coordinator names another"
	if got := f.join(); got.Error() != want || !errors.Is(got, ErrUnreachable) {
		t.Errorf("got\n%v\nwant\n%s", got, want)
	}
}
