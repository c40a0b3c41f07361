// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/families"
)

// TestReferencesByTheModelsWay: unless a way is named, references are placed by the
// model's own, and the help names no other.
func TestReferencesByTheModelsWay(t *testing.T) {
	cmd := newRun(&cmdutil.Env{})
	if way := cmd.Flags().Lookup("reference-method").DefValue; way != "" {
		t.Errorf("the help says that %s is used by itself", way)
	}
	f := runFlags{}
	f.add(&cobra.Command{})
	f.prompt = "a circle"
	if err := f.check(); err != nil {
		t.Error(err)
	}
}

// A model that cannot do without pictures or videos names the flag that gives them.
func TestMissingInput(t *testing.T) {
	for _, p := range families.Published() {
		if p.Name != "wan2.1-vace-1.3b" && p.Name != "wan2.2-i2v-14b" {
			continue
		}
		r := sampler.Request{Model: sampler.ModelOf(p.Params), Width: 64, Height: 64, Frames: 5}
		if err := (&runFlags{}).readImageInputs(&r); cmdutil.ExitCode(err) != cmdutil.ExitUsage || !strings.Contains(err.Error(), "give --input FILE") {
			t.Errorf("%s: %v, code %d", p.Name, err, cmdutil.ExitCode(err))
		}
	}
}
