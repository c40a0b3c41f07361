// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package loopguard detects a worker URL that leads back to this process's own ComfyUI API. Such a worker
// would put each prompt back into the queue that it came from.
//
// coordinator/comfy and its pool import it.
package loopguard

import (
	"crypto/rand"
	"errors"
	"net/http"
)

const header = "Distorch-Process"

var processID = rand.Text()

// ErrOwnAPI reports a response that this process sent.
var ErrOwnAPI = errors.New("this is the coordinator's own API (comfy.listen), which cannot be its worker")

// Mark labels a response as this process's.
func Mark(h http.Header) { h.Set(header, processID) }

// Check returns ErrOwnAPI if this process marked the response.
func Check(h http.Header) error {
	if h.Get(header) == processID {
		return ErrOwnAPI
	}
	return nil
}
