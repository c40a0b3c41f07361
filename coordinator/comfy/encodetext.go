// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/plaintext"
)

const (
	// textExportClass is the node pack's class that writes an encoded text as a file with one tensor.
	textExportClass = "DistorchExportText"
	// wanEncoder occurs in the file names of WAN's text encoder.
	wanEncoder          = "umt5"
	maxEncodedTextBytes = 64 << 20
	maxListedEncoders   = 8
	textPollInterval    = 20 * time.Millisecond
)

// serveEncodedText is POST /v1/encoded-text?encoder=FILE, which only coordinators call. The body is a
// text, and the answer is a safetensors file.
func (s *Server) serveEncodedText(w http.ResponseWriter, r *http.Request) {
	prompt, ok := s.body(w, r)
	if !ok {
		return
	}
	if classes, _ := s.cfg.Backend.ObjectInfo(); classes[textExportClass] == nil {
		farmError(w, http.StatusConflict, "conflict", "no ComfyUI worker can encode the text; add one that has this version of the node pack with `distorch comfy add URL`, or give a saved conditioning file")
		return
	}
	encoder, err := s.chooseTextEncoder(r.URL.Query().Get("encoder"))
	if err != nil {
		farmError(w, http.StatusBadRequest, "bad_request", "%v", err)
		return
	}
	file, err := s.encodeText(r.Context(), encoder, string(prompt))
	if err != nil {
		farmError(w, http.StatusConflict, "conflict", "cannot encode the text with %s: %v", encoder.file, err)
		return
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	_, _ = w.Write(file) // the client may have gone
}

// textEncoder is a file, and the class and input that load it.
type textEncoder struct{ class, input, file string }

// chooseTextEncoder returns the named text encoder, or the only one for WAN if name is empty. A worker's
// own file is preferred to the cluster's, which would compete with the stream for the agents' memory.
func (s *Server) chooseTextEncoder(name string) (textEncoder, error) {
	var found []textEncoder
	var fitting []string
	for _, e := range []textEncoder{{class: "CLIPLoader", input: "clip_name"}, {class: "DistorchLoadCLIP", input: "clip_name1"}} {
		for _, e.file = range s.cat.Choices(e.class, e.input) {
			if e.file == name {
				return e, nil
			}
			if strings.Contains(strings.ToLower(e.file), wanEncoder) && !slices.Contains(fitting, e.file) {
				found, fitting = append(found, e), append(fitting, e.file)
			}
		}
	}
	advice := "name one of these as the stream's text encoder: " + plaintext.List(fitting, maxListedEncoders)
	if len(found) == 0 {
		advice = "put WAN's text encoder into a worker's models/text_encoders, or name it as the stream's text encoder"
	}
	switch {
	case name != "":
		return textEncoder{}, fmt.Errorf("no ComfyUI worker has the text encoder %s; %s", plaintext.Quote(name), advice)
	case len(found) != 1:
		return textEncoder{}, fmt.Errorf("the ComfyUI workers have %d text encoders with %s in their names; %s", len(found), wanEncoder, advice)
	}
	return found[0], nil
}

// encodeText runs a prompt at the front of the queue, and returns the file that it writes.
func (s *Server) encodeText(ctx context.Context, encoder textEncoder, prompt string) ([]byte, error) {
	node := func(class string, inputs ...any) *object {
		return fields("class_type", class, "inputs", fields(inputs...))
	}
	graph := fields(
		"load", node(encoder.class, encoder.input, encoder.file, "type", "wan"),
		"encode", node("CLIPTextEncode", "text", prompt, "clip", array(text("load"), encode(0))),
		"export", node(textExportClass, "conditioning", array(text("encode"), encode(0))),
	)
	e, _, refused, err := s.read(ctx, fields("prompt", graph, "front", true).JSON(), origin{})
	if err != nil {
		return nil, err
	}
	if refused != nil {
		return nil, fmt.Errorf("%s %s", refused.Message, refused.Details)
	}
	e.owner = Caller(ctx)
	if err := s.accept(ctx, e); err != nil {
		return nil, err
	}
	done, err := s.awaitPrompt(ctx, e.id)
	if err != nil {
		return nil, err
	}
	return s.readEncodedText(ctx, done)
}

// awaitPrompt returns the history entry of a prompt that succeeds. It cancels the prompt if ctx ends first.
func (s *Server) awaitPrompt(ctx context.Context, id string) (*record, error) {
	for backoff.Sleep(ctx, textPollInterval) {
		switch queued, _, done := s.lookUp(id); {
		case len(queued) > 0:
		case done == nil || done.job.status == jobCancelled:
			return nil, errors.New("its prompt was cancelled in the queue; send the text again")
		case done.job.status == jobFailed:
			return nil, errors.New(describeFailure(done.job.failure))
		default:
			return done, nil
		}
	}
	_, err := s.cancel(id)
	return nil, errors.Join(ctx.Err(), err)
}

func (s *Server) readEncodedText(ctx context.Context, done *record) ([]byte, error) {
	files := collectOutput(done.outputs).Files
	if len(files) != 1 {
		return nil, fmt.Errorf("the worker reported %d files instead of one; update its node pack", len(files))
	}
	ref, err := NewFileRef(files[0].Type, files[0].Subfolder, files[0].Name)
	if err != nil {
		return nil, err
	}
	response, err := s.cfg.Backend.View(ctx, View{File: ref})
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("cannot read the file %s: status %d", plaintext.Quote(ref.Name), response.StatusCode)
	}
	content, err := io.ReadAll(io.LimitReader(response.Body, maxEncodedTextBytes+1))
	if len(content) > maxEncodedTextBytes {
		return nil, fmt.Errorf("the result exceeds %d MiB; shorten the text", maxEncodedTextBytes>>20)
	}
	return content, err
}
