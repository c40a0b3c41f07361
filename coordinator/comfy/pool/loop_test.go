// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"errors"
	"net/http/httptest"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/loopguard"
)

func TestOwnAPIIsNoWorker(t *testing.T) {
	s, err := comfy.New(comfy.Config{Backend: started(t, Config{}), Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error)
	go func() { done <- s.RunQueue(t.Context(), func() {}) }() // it closes the server's folder
	t.Cleanup(func() { <-done })
	front := httptest.NewServer(s.Handler())
	defer front.Close()
	if _, err := Probe(t.Context(), front.URL); !errors.Is(err, loopguard.ErrOwnAPI) {
		t.Errorf("got %v, want the refusal of the own API", err)
	}
}
