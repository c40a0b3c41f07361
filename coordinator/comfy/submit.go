// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"context"
	"encoding/json/jsontext"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"
	"uuid"

	"github.com/distorch/distorch/coordinator/comfy/internal/validate"
)

// submit is POST /prompt.
func (s *Server) submit(w http.ResponseWriter, r *http.Request) {
	body, ok := s.body(w, r)
	if !ok {
		return
	}
	e, answered, refused, err := s.read(r.Context(), body, origin{isClient: true, source: r.Header.Get("Comfy-Usage-Source")})
	switch {
	case errors.Is(err, ErrHandlersUnavailable):
		answer(w, http.StatusServiceUnavailable, (&refusal{Kind: noWorkerYet, Message: "The prompt cannot be checked yet", Details: err.Error()}).Body())
		return
	case errors.Is(err, errCannotBind):
		s.refuse(w, err)
		return
	case err != nil:
		s.trouble(w, r, err)
		return
	case refused != nil && refused.Kind == noWorkerYet:
		answer(w, http.StatusServiceUnavailable, refused.Body())
		return
	case refused != nil:
		if s.cfg.Resting != nil && s.cfg.Resting() {
			s.asked.Store(true)
			refused.Details = strings.TrimPrefix(refused.Details+"; a ComfyUI worker is starting and may have more nodes or models than the last one: send the prompt again when it is ready", "; ")
		}
		answer(w, http.StatusBadRequest, refused.Body())
		return
	}
	e.owner = Caller(r.Context())
	if err := s.accept(r.Context(), e); err != nil {
		s.refuse(w, err)
		return
	}
	answer(w, http.StatusOK, answered)
}

// origin describes the sender of a submission. The zero value is the coordinator itself, as for a batch.
type origin struct {
	isClient bool   // it comes from POST /prompt, so prompt handlers run at once
	source   string // the client's name for itself, for paid nodes
}

// read returns the entry of a request, and the answer that it gets once it is queued. It returns an error where
// ComfyUI answers 500.
func (s *Server) read(ctx context.Context, request []byte, from origin) (*entry, []byte, *refusal, error) {
	sub, err := readSubmission(request)
	if err != nil {
		return nil, nil, nil, err
	}
	number := s.numberOf(sub)
	if sub.prompt == nil {
		return nil, nil, &refusal{Kind: "no_prompt", Message: "No prompt provided", Details: "No prompt provided"}, nil
	}
	if !sub.canonical && !s.cfg.acceptsAnyID {
		return nil, nil, &refusal{
			Kind: "invalid_prompt_id", Message: "prompt_id must be a valid UUID",
			Details: "prompt_id must be a UUID string in canonical lowercase hyphenated form; omit it to let the server generate one",
		}, nil
	}
	if _, named := sub.extra.Get("comfy_usage_source"); !named && from.source != "" {
		sub.extra.Set("comfy_usage_source", text(from.source))
	}
	p := newPrompt(ctx, sub, nil)
	files := newFileFinder(s.cfg.Backend)
	c, refused, err := s.checkSubmission(ctx, files, sub, p)
	if err == nil && from.isClient { // The first check has chosen the worker that holds the packs' state.
		var packs []string
		if sub, packs, err = s.applyHandlers(ctx, sub, p); len(packs) > 0 {
			p = newPrompt(ctx, sub, packs)
			c, refused, err = s.checkSubmission(ctx, files, sub, p)
		}
	}
	if refused != nil || err != nil {
		return nil, nil, refused, err
	}
	now := time.Now()
	if err := s.bind(ctx, p); errors.Is(err, errForeignFile) {
		return nil, nil, &refusal{Kind: "invalid_prompt", Message: "Cannot execute because an input file is not available.", Details: err.Error()}, nil
	} else if err != nil {
		return nil, nil, nil, err
	}
	if err := files.bindWorkerFiles(ctx, p); errors.Is(err, ErrAmbiguousFile) {
		return nil, nil, &refusal{Kind: "invalid_prompt", Message: "Cannot execute because the workers differ in an input file.", Details: err.Error()}, nil
	} else if err != nil {
		return nil, nil, nil, err
	}
	extra := sub.extra.Without(Secrets()...)
	extra.Set("create_time", encode(now.UnixMilli()))
	e := newEntry(&body{prompt: p, shown: c.Shown, extra: extra.JSON()}, number, now)
	e.client, e.hasClient, e.needsKey = sub.client, sub.hasClient, s.usesPaidService(p, sub.extra)
	return e, fields("prompt_id", p.ID, "number", number, "node_errors", c.NodeErrors).JSON(), nil, nil
}

// newPrompt returns the prompt of a submission before its validation. handled is its field Handled.
func newPrompt(ctx context.Context, sub submission, handled []string) *Prompt {
	return &Prompt{
		ID: cmp.Or(sub.id, uuid.NewV4().String()), Graph: []byte(sub.prompt), ExtraData: []byte(sub.extra.JSON()), Owner: fileOwner(ctx), Handled: handled,
	}
}

// checkSubmission validates a submission, and completes p. While no worker is known, it leaves p unchecked.
func (s *Server) checkSubmission(ctx context.Context, files *fileFinder, sub submission, p *Prompt) (*validate.Checked, *refusal, error) {
	_, isAnyKnown := s.cfg.Backend.Undescribed()
	c, refused, err := s.validate(ctx, files, sub.prompt, sub.targets)
	switch {
	case err != nil || refused != nil && !refused.IsLack():
		return nil, refused, err
	case refused != nil && !isAnyKnown:
		p.Targets, p.IsUnchecked, p.Outputs = []byte(sub.targets), true, []string{}
		return &validate.Checked{Shown: sub.prompt, NodeErrors: &object{}}, nil, nil
	case refused != nil:
		return nil, s.qualifyLack(refused), nil
	}
	p.setChecked(c)
	err = s.cfg.Backend.Check(p)
	none, ok := errors.AsType[*NoWorkerError](err)
	if !ok {
		return c, nil, err
	}
	if none.Ambiguity != "" {
		return nil, &refusal{Kind: "invalid_prompt", Message: "Cannot execute because the workers differ in a model file or in a node's state.", Details: none.Error()}, nil
	}
	message := "Cannot execute because no worker has all of what the prompt needs."
	if none.Reason != "" && len(none.Classes) == 0 {
		message = "Cannot execute because the prompt cannot be split among the workers as it asks."
	}
	return nil, s.qualifyLack(&refusal{Kind: "invalid_prompt", Message: message, Details: none.Error()}), nil
}

// numberOf is the prompt's place in the queue: its own number, or the next one,
// negative when it goes to the front.
func (d *driver) numberOf(sub submission) jsontext.Value {
	if sub.number != nil {
		return sub.number
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	n := d.number
	d.number++
	if sub.front {
		n = -n
	}
	return jsontext.Value(strconv.FormatInt(n, 10))
}
