// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/cluster"
	"github.com/distorch/distorch/test/support/wantest"
)

// Two PCs in network namespaces make a video that fits on neither of their GPUs, with the output of one large GPU.
func TestVideoThatFitsNeitherPC(t *testing.T) {
	dir := t.TempDir()
	model := wan.Model{Channels: 16, Hidden: 128, Heads: 4, MLP: 4096, Context: 32, Blocks: 2}
	wantest.Write(t, filepath.Join(dir, "wan.safetensors"), model, tensor.F32, 1)
	prompt := filepath.Join(t.TempDir(), "prompt.safetensors")
	text := safetensors.FromFloat32s("context", tensor.Shape{1, 6, model.Context}, sampling.Randn(7, 6*int(model.Context)))
	if err := safetensors.WriteFile(prompt, []safetensors.Data{text}, nil); err != nil {
		t.Fatal(err)
	}
	binary, err := exec.LookPath("distorch")
	if err != nil {
		t.Fatal(err)
	}
	pc := func(name, memory string) cluster.Member {
		return cluster.Member{Name: name, Threads: 1, Args: []string{"--device", "cpu off", "--device", "sim:0 memory=" + memory}}
	}
	c, err := cluster.Start(t.Context(), cluster.Config{
		Binary: binary, Dir: t.TempDir(), Models: dir, Env: []string{cluster.FixedRates, "DISTORCH_AGENT_ENGINE=native"}, Network: netns.Options{Hosts: 4},
	}, pc("large", "1GB"), pc("den", "30MB"), pc("attic", "30MB"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Stop(); err != nil {
			t.Error(err)
		}
	})
	deploy := func(name string, excluded ...string) error {
		args := []string{"deploy", name, "--model", "wan", "--workload", "256x256,frames=61,tokens=6", "--objective", "latency", "--wait"}
		for _, node := range excluded {
			args = append(args, "--exclude", node)
		}
		_, err := c.Command(t.Context(), args...)
		return err
	}
	generate := func(name string, excluded ...string) (digest string) {
		if err := deploy(name, excluded...); err != nil {
			t.Fatal(err)
		}
		var results []struct {
			Digest string `json:"digest"`
		}
		if err := c.Query(t.Context(), &results, "run", name, "--conditioning", prompt, "--steps", "2"); err != nil || len(results) != 1 {
			t.Fatalf("%d results: %v", len(results), err)
		}
		return results[0].Digest
	}
	want := generate("alone", "den", "attic")
	if err := deploy("video", "large", "attic"); err == nil || !strings.Contains(err.Error(), "the largest size that fits") {
		t.Fatalf("a deployment on one small GPU: %v", err)
	}
	if got := generate("video", "large"); got != want || got == "" {
		t.Errorf("two small GPUs give the digest %q, and a large one %q", got, want)
	}
	status, err := c.Command(t.Context(), "status", "video")
	if err != nil || !strings.Contains(string(status), "each has memory only for its share") {
		t.Errorf("the status does not describe shards: %v\n%s", err, status)
	}
}
