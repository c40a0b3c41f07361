// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/distorch/distorch/coordinator/comfy/internal/validate"
	"github.com/distorch/distorch/coordinator/comfy/internal/version"
)

// submit is POST /prompt.
func (s *Server) submit(w http.ResponseWriter, r *http.Request) {
	body, ok := s.body(w, r)
	if !ok {
		return
	}
	e, answered, refused, err := s.read(r.Context(), body, r.Header.Get("Comfy-Usage-Source"))
	switch {
	case errors.Is(err, errCannotBind):
		s.refuse(w, err)
		return
	case err != nil:
		s.trouble(w, r, err)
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

// read makes an entry of a body, and the answer that it gets once it is queued. It
// errs where ComfyUI answers 500. The source is what the client calls itself, for
// paid nodes.
func (s *Server) read(ctx context.Context, request []byte, source string) (*entry, []byte, *refusal, error) {
	sub, err := readSubmission(request)
	if err != nil {
		return nil, nil, nil, err
	}
	number := s.numberOf(sub)
	if sub.prompt == nil {
		return nil, nil, &refusal{Kind: "no_prompt", Message: "No prompt provided", Details: "No prompt provided"}, nil
	}
	speaks := s.release()
	if !sub.canonical && speaks >= version.WithCanonicalIDs {
		return nil, nil, &refusal{
			Kind: "invalid_prompt_id", Message: "prompt_id is not a UUID in ComfyUI's format",
			Details: "write it in lower case with hyphens, or omit it so that the server generates one",
		}, nil
	}
	if refused := s.unknown(); refused != nil {
		return nil, nil, refused, nil
	}
	want, err := validate.Wanted(sub.targets)
	if err != nil {
		return nil, nil, nil, err
	}
	files := newFileFinder(s.cfg.Backend)
	v := newValidator(ctx, files, &s.cat, speaks)
	c, refused, err := v.Check(sub.prompt, want)
	if refused != nil || err != nil {
		return nil, nil, refused, err
	}
	files.locateChoices(ctx, c.Choices)
	if _, named := sub.extra.Get("comfy_usage_source"); !named && source != "" {
		sub.extra.Set("comfy_usage_source", text(source))
	}
	now := time.Now()
	p := &Prompt{
		ID: sub.id, Graph: []byte(c.Graph), Classes: c.Classes, Choices: c.Choices, Outputs: c.Outputs,
		ExtraData: []byte(sub.extra.JSON()), Assigned: AssignedWorkers([]byte(c.Graph)),
	}
	p.Owner = fileOwner(ctx)
	if p.ID == "" {
		p.ID = newUUID()
	}
	if err := s.cfg.Backend.Check(p); err != nil {
		none := (*NoWorkerError)(nil)
		if !errors.As(err, &none) {
			return nil, nil, nil, err
		}
		message := "Cannot execute because no worker has all of what the prompt needs."
		if none.Reason != "" && len(none.Classes) == 0 {
			message = "Cannot execute because the prompt cannot be split among the workers as it asks."
		}
		return nil, nil, &refusal{Kind: "invalid_prompt", Message: message, Details: none.Error()}, nil
	}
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
	extra := sub.extra.Without(secrets()...)
	if speaks >= version.WithCreateTime {
		extra.Set("create_time", encode(now.UnixMilli()))
	}
	e := newEntry(&body{prompt: p, shown: c.Shown, extra: extra.JSON()}, number, now)
	e.client, e.hasClient, e.needsKey = sub.client, sub.hasClient, s.usesPaidService(p, sub.extra)
	return e, fields("prompt_id", p.ID, "number", number, "node_errors", c.NodeErrors).JSON(), nil, nil
}

// unknown refuses prompts as long as the first worker of all is yet to say what it has.
func (s *Server) unknown() *refusal {
	none := (*NoWorkerError)(nil)
	if s.cfg.Resting == nil || !errors.As(s.cfg.Backend.Check(&Prompt{}), &none) {
		return nil
	}
	return &refusal{Kind: "no_worker_yet", Message: "No ComfyUI worker has connected yet", Details: "once the first one has, prompts wait for a worker"}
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

func newUUID() string {
	var b [16]byte
	_, _ = rand.Read(b[:]) // never fails
	b[6], b[8] = b[6]&0x0f|0x40, b[8]&0x3f|0x80
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}
