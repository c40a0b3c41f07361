// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rates

import (
	"log/slog"
	"testing"

	"google.golang.org/grpc/credentials/insecure"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/patches"
	"github.com/distorch/distorch/model/tensor"
)

func TestLoadRateWithoutCheckpoints(t *testing.T) {
	cache, err := patches.New(patches.Config{
		Dir: t.TempDir(), Limit: tensor.GB, Credentials: insecure.NewCredentials(), Coordinators: func() ([]string, error) { return nil, nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	recording := engine.Device{ID: "cpu", RecordingVersion: 1}
	for name, c := range map[string]struct {
		cfg     Config
		device  engine.Device
		isKnown bool
	}{
		"uploads may exceed the RAM": {Config{Uploads: cache, Memory: tensor.MB}, recording, true},
		"uploads fit in the RAM":     {Config{Uploads: cache, Memory: tensor.GB}, recording, false},
		"no recorded models":         {Config{Uploads: cache, Memory: tensor.MB}, engine.Device{ID: "cpu"}, false},
		"no uploads":                 {Config{}, recording, false},
	} {
		c.cfg.Log = slog.New(slog.DiscardHandler)
		if got := New(c.cfg, []engine.Device{c.device}).LoadRate(t.Context(), "cpu", &catalog.Listing{}); (got.PerSecond > 0) != c.isKnown {
			t.Errorf("%s: the rate is %v bytes/s", name, got.PerSecond)
		}
	}
}
