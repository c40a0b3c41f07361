// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

func TestReserveOnTakesOnlyAFreeWorkerThatCanRunThePrompt(t *testing.T) {
	lacking := usual()
	lacking["UNETLoader.unet_name"] = []string{"other.safetensors"}
	p := started(t, Config{}, scripted(t, comfyworker.Config{Files: lacking}), scripted(t, comfyworker.Config{Sizes: map[string]int64{"flux.safetensors": 5}}))
	pr := prompted(t, "one", basic)
	got, err := p.Candidates(pr)
	if d := cmp.Diff([]comfy.Candidate{{Worker: "b", ModelBytes: 5}}, got); d != "" || err != nil {
		t.Fatal(d, err)
	}
	_, before := p.Workers()
	l, err := p.ReserveOn(pr, "b")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"a", "b", "unknown"} {
		if _, err := p.ReserveOn(pr, name); !errors.Is(err, comfy.ErrBusy) {
			t.Errorf("%s: %v", name, err)
		}
	}
	l.Release()
	if _, after := p.Workers(); after != before {
		t.Error("a lease invalidated the candidates")
	}
}

func TestWorkersBecomeCold(t *testing.T) {
	cfg := comfyworker.Config{Node: func(ctx context.Context, n comfyworker.Node, _ int) error {
		if string(n.Inputs["seed"]) == "7" {
			<-ctx.Done()
		}
		return nil
	}}
	w := scripted(t, cfg)
	p := started(t, Config{}, w)
	status := func() comfy.WorkerStatus { all, _ := p.Workers(); return all[0] }
	for i, unload := range []func() error{
		func() error { return p.Free(t.Context(), []byte(`{"unload_models":true}`)) },
		func() error { w.BreakSockets(); return nil },
		func() error {
			res, err := http.Post(w.URL()+"/api/prompt", "application/json", strings.NewReader(`{"prompt":`+seeded(7)+`}`))
			if err == nil {
				err = res.Body.Close()
			}
			return err
		},
	} {
		cold := status()
		if _, _, err := ran(t, p, prompted(t, "one", seeded(i))); err != nil {
			t.Fatal(err)
		}
		if warm := status(); len(warm.Models) != 3 || warm.Unloads != cold.Unloads {
			t.Fatalf("after a prompt of its own: %+v", warm)
		}
		if err := unload(); err != nil {
			t.Fatal(err)
		}
		eventually(t, p, "it is cold", func() bool { s := status(); return s.Live && s.Models == nil && s.Unloads != cold.Unloads })
	}
	if s := status(); s.Foreign != 1 {
		t.Errorf("%+v", s)
	}
}

func TestCandidatesShareADeploymentOrItsGPU(t *testing.T) {
	gpu := func(host, name string) Device { return Device{Node: "n", Host: host, Name: name} }
	models := []Model{
		{File: "flux.safetensors", Deployment: "flux", StepSeconds: 2, Devices: []Device{gpu("10.0.0.1", "cuda:0"), gpu("10.0.0.2", "cuda:1")}},
		{File: "wan.safetensors", Deployment: "wan", Devices: []Device{gpu("10.0.0.2", "cuda:1")}},
		{File: "z.safetensors", Deployment: "z", Devices: []Device{gpu("10.0.0.2", "cuda:0")}},
	}
	p := clustered(t, models, packed(t, comfyworker.Config{}, "flux (deployment)"), scripted(t, comfyworker.Config{}))
	got, err := p.Candidates(prompted(t, "one", basic))
	if d := cmp.Diff([]comfy.Candidate{{Worker: "a", Shared: "wan", StepSeconds: 2}, {Worker: "b"}}, got); d != "" || err != nil {
		t.Error(d, err)
	}
	for command, want := range map[string]string{"main.py": "z", "main.py --cuda-device 1": "wan", "main.py --cuda-device=2": ""} {
		w := &worker{registration: Registration{URL: "http://10.0.0.2:8188"}}
		w.stats = comfy.SystemStats{System: comfy.SystemInfo{Argv: strings.Fields(command)}, Devices: []comfy.DeviceStats{{Index: new(0)}}}
		if got := w.deviceGroup(groupDevices(models)); got != want {
			t.Errorf("%s: group %q, want %q", command, got, want)
		}
	}
}
