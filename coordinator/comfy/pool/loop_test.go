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
	front := httptest.NewServer(s.Handler())
	defer front.Close()
	if _, err := Probe(t.Context(), front.URL); !errors.Is(err, loopguard.ErrOwnAPI) {
		t.Errorf("got %v, want the refusal of the own API", err)
	}
}
