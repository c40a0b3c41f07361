// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package reply writes HTTP answers with ComfyUI's headers.
//
// Only coordinator/comfy and its internal packages import it.
package reply

import (
	"bufio"
	"io"
	"net/http"

	"github.com/distorch/distorch/coordinator/farm/pyjson"
)

// JSON writes JSON as Python does, with NaN and Infinity.
func JSON(w http.ResponseWriter, status int, body []byte) {
	w.Header().Set("Content-Type", "application/json; charset=utf-8")
	w.WriteHeader(status)
	_, _ = w.Write(pyjson.Restore(body)) // a client that went away needs no answer
}

// Stream writes a JSON answer with the status 200 in pieces, so that a long listing is never in memory as a whole.
// Each piece must consist of whole tokens.
func Stream(w http.ResponseWriter, produce func(write func(pieces ...[]byte))) {
	w.Header().Set("Content-Type", "application/json; charset=utf-8")
	buffered := bufio.NewWriterSize(w, 32<<10)
	produce(func(pieces ...[]byte) {
		for _, piece := range pieces {
			_, _ = buffered.Write(pyjson.Restore(piece)) // a client that went away needs no answer
		}
	})
	_ = buffered.Flush()
}

// Empty answers with a status alone.
func Empty(w http.ResponseWriter, status int) {
	if status != http.StatusNoContent {
		w.Header().Set("Content-Type", "application/octet-stream")
	}
	w.WriteHeader(status)
}

// Plain answers with a text.
func Plain(w http.ResponseWriter, status int, message string) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.WriteHeader(status)
	_, _ = io.WriteString(w, message)
}
