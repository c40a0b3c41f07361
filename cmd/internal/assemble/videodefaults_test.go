// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/streamdemo"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestStreamsChooseSettingsAndDecoderByName(t *testing.T) {
	simulate(t, testStreamsChooseSettingsAndDecoderByName)
}

func testStreamsChooseSettingsAndDecoderByName(t *testing.T) {
	r := newVideoRig(t)
	r.models = t.TempDir()
	write := func(name, content string) {
		if err := os.WriteFile(filepath.Join(r.models, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	// Each copy of a demo file gets another id from a low byte of its last weight.
	copies := byte(0)
	addCopy := func(file, name string) {
		content := []byte(streamdemo.Files()[file])
		copies++
		content[len(content)-4] ^= copies
		write(name+".safetensors", string(content))
	}
	expect := func(spec *pb.StreamSpec, texts ...string) {
		t.Helper()
		spec.Width, spec.Height, spec.Dtype = 16, 16, "f32"
		s, err := r.start(spec, nil)
		for _, want := range texts {
			if got := fmt.Sprint(s.GetNotices(), err); !strings.Contains(got, want) {
				t.Errorf("got %s, want %q", got, want)
			}
		}
		if err == nil {
			r.stop(s)
			r.awaitNoDeployments()
		}
	}
	for _, name := range []string{"self_forcing_dmd", "causvid", "mine"} {
		addCopy(streamdemo.ModelFile, name)
	}
	for _, name := range []string{"taehv", "lighttaew2_1", "tiny"} {
		addCopy(streamdemo.DecoderFile, name)
	}
	write("lora.pt", "PK\x03\x04\x00\x00archive/data.pkl")
	r.startAgent("a")

	expect(&pb.StreamSpec{Model: "mine"}, "no node has a decoder", "HunyuanVideo", "latent_space", "if tiny.safetensors was trained for WAN")
	expect(&pb.StreamSpec{Model: "mine", Decoder: "taehv"}, "wrong colours")
	expect(&pb.StreamSpec{Model: "mine", Decoder: "lighttaew2_1"}, `latent_space to "vae"`)
	expect(&pb.StreamSpec{Model: "mine", Decoder: "tiny", Window: 5}, "decoder: tiny.safetensors", "assuming chunk 1, sink 3, sigmas", "set --chunk, --sink, --sigmas")

	addCopy(streamdemo.DecoderFile, "taew2_1")
	expect(&pb.StreamSpec{Model: "self_forcing_dmd"}, "decoder: taew2_1.safetensors", "Self Forcing, chosen by the file's name: chunk 3, sink 0, window 18")
	expect(&pb.StreamSpec{Model: "causvid", Chunk: 2}, "window 18, sigmas [1 0.757 0.522 0]", "chunk 2 instead of 3")
	expect(&pb.StreamSpec{Model: "lora.pt"}, "distorch models convert")
	expect(&pb.StreamSpec{Model: "mine", Loras: []*pb.LoRA{{Name: "lora.pt", Strength: 1}}}, "distorch models convert")
}
