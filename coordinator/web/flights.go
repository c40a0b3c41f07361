// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
)

// flightKey is a forward by its client's name for it.
type flightKey struct{ client, id string }

// flight is a forward that has not been answered.
type flight struct {
	deployment string
	body       []byte
	cancel     context.CancelCauseFunc
}

// registerForward counts a forward and makes it known for cancellation, until land. The same request
// again takes the place of the former: its client has given up a connection that is still
// open here.
func (s *Server) registerForward(ctx context.Context, client, deployment string, body []byte, f *forwardRequest) (_ context.Context, land func(), err error) {
	key := flightKey{client, f.id}
	s.mu.Lock()
	defer s.mu.Unlock()
	if former := s.flying[key]; former != nil {
		if former.deployment != deployment || !bytes.Equal(former.body, body) {
			return nil, nil, fail(CodeConflict, "forward %s has not been answered yet; give every forward a unique id", f.id)
		}
		former.cancel(fail(CodeCanceled, "forward %s was sent again, and the newer request gets the answer", f.id))
	}
	if s.forwards >= s.limits.Forwards || s.perName[client] >= max(s.limits.Forwards/2, 1) {
		return nil, nil, fail(CodeBusy, "%d forwards are in progress, %d of them from client %s; send this one again when some have been answered", s.forwards, s.perName[client], client)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	own := &flight{deployment, body, cancel}
	if f.id != "" {
		s.flying[key] = own
	}
	s.forwards++
	s.perName[client]++
	return ctx, func() {
		cancel(nil)
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.flying[key] == own {
			delete(s.flying, key)
		}
		s.forwards--
		if s.perName[client]--; s.perName[client] == 0 {
			delete(s.perName, client)
		}
	}, nil
}

// overdue says why a forward's context ended, and what it was waiting for.
func (f *forwardRequest) overdue(cause, last error) error {
	if !errors.Is(cause, context.DeadlineExceeded) {
		return cause
	}
	e := fail(CodeDeadline, "the forward of step %d did not finish in %s; raise deadline_ms", f.step, f.deadline.Round(time.Millisecond))
	if waited, ok := errors.AsType[*endpoint.WaitedError](last); ok && waited.For != "" {
		e.Message += "; it waited for " + waited.For
	}
	return e
}

func (s *Server) cancel(w http.ResponseWriter, r *http.Request, c Client) error {
	id := r.PathValue("id")
	s.mu.Lock()
	f := s.flying[flightKey{c.Name, id}]
	s.mu.Unlock()
	if f == nil {
		return fail(CodeNotFound, "no forward %.80q of client %s is in progress; it was answered, or has not begun", id, c.Name)
	}
	f.cancel(errCanceled)
	writeJSON(w, http.StatusOK, map[string]string{"canceled": id})
	return nil
}
