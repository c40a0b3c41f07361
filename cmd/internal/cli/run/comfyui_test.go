// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/arch"
)

// A ComfyUI without the VAE is found out before a step is made.
func TestComfyDecodes(t *testing.T) {
	comfy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/api/object_info/VAELoader" {
			t.Errorf("asked for %s", r.URL)
		}
		_, _ = io.WriteString(w, `{"VAELoader": {"input": {"required": {"vae_name": [["ae.safetensors", "mine.safetensors"]]}}}}`)
	}))
	defer comfy.Close()
	for _, c := range []struct{ given, usual, want string }{
		{"", "ae", ""},
		{"mine.safetensors", "wan_2.1_vae", ""},
		{"", "wan_2.1_vae", "has no VAE wan_2.1_vae in models/vae"},
		{"nope.safetensors", "ae", "--vae nope.safetensors: that ComfyUI has no such file in models/vae; it has ae.safetensors, mine.safetensors"},
	} {
		flags := comfyFlags{address: comfy.URL, vae: c.given}
		err := flags.checkDecoder(t.Context(), sampler.Model{Traits: arch.Traits{Companions: arch.Companions{VAE: c.usual}}})
		if c.want == "" && err != nil || c.want != "" && (cmdutil.ExitCode(err) != cmdutil.ExitNotFound || !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
