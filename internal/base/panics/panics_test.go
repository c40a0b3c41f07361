// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package panics

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

func TestWrapHTTP(t *testing.T) {
	for name, tc := range map[string]struct {
		handler           http.HandlerFunc
		isAborted         bool
		records, restarts int
	}{
		"panic":           {handler: func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Content-Length", "1"); panic("bug") }, records: 1},
		"damaged state":   {handler: func(http.ResponseWriter, *http.Request) { defer MarkDamage(); panic("bug") }, records: 1, restarts: 2},
		"partial body":    {handler: func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "half"); panic("bug") }, records: 1, isAborted: true},
		"intended to end": {handler: func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }, isAborted: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			var log bytes.Buffer
			crashes := make(chan error, 3)
			g := &Guard{Log: slog.New(slog.NewTextHandler(&log, nil)), Process: "node den", Crash: func(err error) { crashes <- err }}
			for range 2 {
				w := httptest.NewRecorder()
				isAborted := func() (is bool) {
					defer func() { err, _ := recover().(error); is = errors.Is(err, http.ErrAbortHandler) }()
					g.WrapHTTP(t.Context(), tc.handler).ServeHTTP(w, httptest.NewRequest("GET", "/a?token=secret", nil))
					return false
				}()
				isAnswered := w.Code == 500 && w.Header().Get("Content-Length") == "" && strings.Contains(w.Body.String(), "node den had an internal error in GET /a (bug)")
				if isAborted != tc.isAborted || isAnswered == tc.isAborted {
					t.Errorf("%s: aborted %v, response %d %s", name, isAborted, w.Code, w.Body)
				}
			}
			backoff.Sleep(t.Context(), time.Minute)
			if strings.Count(log.String(), "level=ERROR") != tc.records || tc.records > 0 && !strings.Contains(log.String(), "HandlerFunc.ServeHTTP") || len(crashes) != tc.restarts {
				t.Errorf("%s: %d restarts, log %s", name, len(crashes), &log)
			}
		})
	}
}

func TestStuckMutexEndsTheProcess(t *testing.T) {
	var mu sync.Mutex
	var waiter sync.WaitGroup
	mu.Lock()
	waiter.Go(mu.Lock) // outside the bubble, whose clock it would stop
	defer waiter.Wait()
	defer mu.Unlock()
	for !strings.Contains(dumpGoroutines(), "[sync.Mutex.Lock") {
		runtime.Gosched()
	}
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
		defer cancel()
		crashes := make(chan error, 1)
		g := &Guard{Log: slog.New(slog.DiscardHandler), Crash: func(err error) { crashes <- err }}
		g.Handle(ctx, "a request", "bug")

		samples := 0
		contended := func() string {
			if samples++; samples%stuckSamples == 0 {
				return ""
			}
			return dumpGoroutines()
		}
		if stack := awaitStuckMutex(ctx, contended); stack != "" {
			t.Errorf("a mutex that is released in between counts as stuck: %s", stack)
		}
		if len(crashes) != 1 || !strings.Contains((<-crashes).Error(), "a lock was not released") {
			t.Error("the process goes on with a stuck mutex")
		}
	})
}
