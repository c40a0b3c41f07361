// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func TestDialSurvivesLostSYNs(t *testing.T) {
	parallel(t)
	for name, tc := range map[string]struct {
		lost     int32 // the first attempts get no answer
		answer   error
		attempts int32
		want     error
		after    time.Duration
	}{
		"no loss":  {attempts: 1},
		"one lost": {lost: 1, attempts: 2, after: hedgeAfter},
		"two lost": {lost: 2, attempts: 3, after: 2 * hedgeAfter},
		"refused":  {answer: syscall.ECONNREFUSED, attempts: 1, want: syscall.ECONNREFUSED},
		"dead":     {lost: 9, attempts: maxHedged, want: context.DeadlineExceeded, after: defaultRedial},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), defaultRedial)
				defer cancel()
				var attempts atomic.Int32
				began := time.Now()
				conn, err := dialHedged(ctx, func(ctx context.Context) (net.Conn, error) {
					if attempts.Add(1) <= tc.lost {
						<-ctx.Done()
						return nil, ctx.Err()
					}
					if tc.answer != nil {
						return nil, tc.answer
					}
					conn, _ := net.Pipe()
					return conn, nil
				})
				if !errors.Is(err, tc.want) || (conn == nil) != (err != nil) || attempts.Load() != tc.attempts || time.Since(began) != tc.after {
					t.Errorf("%v after %v and %d attempts, want %v after %v and %d", err, time.Since(began), attempts.Load(), tc.want, tc.after, tc.attempts)
				}
			})
		})
	}
}

func TestDialClosesTheSlowerConnection(t *testing.T) {
	parallel(t)
	synctest.Test(t, func(t *testing.T) {
		slow, slowPeer := net.Pipe()
		fast, _ := net.Pipe()
		var attempts atomic.Int32
		conn, err := dialHedged(t.Context(), func(ctx context.Context) (net.Conn, error) {
			if attempts.Add(1) > 1 {
				return fast, nil
			}
			<-ctx.Done()
			return slow, nil // it was connected just as it was cancelled
		})
		if _, closed := slowPeer.Read(make([]byte, 1)); conn != fast || err != nil || !errors.Is(closed, io.EOF) {
			t.Errorf("got %v, %v; the other connection reads %v", conn, err, closed)
		}
	})
}
