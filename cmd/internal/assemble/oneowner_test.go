// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/tensor"
)

func TestDeploymentsOfOneFileReplaceEachOther(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newTwoGPURig(t, 60e6, nil)
		r.loadOn("a", "sim:0")
		want := r.image(r.client, "a")
		r.loadOn("b", "sim:1")
		r.image(r.client, "b")
		r.expect(r.client, "a:ready:gpu b:ready:gpu")
		if status, answer := r.acquire("c", "den/sim:1", "den/cpu"); status != http.StatusOK {
			t.Fatalf("%d %s", status, answer)
		}
		if r.image(r.client, "c") != want {
			t.Error("the second deployment on sim:0 gives another output")
		}
		r.expect(r.client, "a:evicted:unloaded b:ready:gpu c:ready:gpu")
	})
}

func TestFreeingOnePCLeavesTheOtherItsWeights(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := &cacheRig{T: t, conn: operator(t, startCoordinator(t, testConfig(t.TempDir())))}
		files := map[any]string{}
		for _, name := range []string{"den", "attic"} {
			cfg := testConfig(t.TempDir())
			cfg.Models.Dirs[0], files[name], _ = ownCopy(t)
			cfg.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 18e6, H2D: 4e8}, cpuOff}
			startAgentWith(t, name, token(t, r.conn), cfg, func(a *Agent) { a.LookEvery = time.Hour })
		}
		cond, step := request(t, "large red circle on blue")
		r.inputs = slices.Concat(cond, step)
		c := newWebClient(t, r.conn, "comfy")
		spec := layeredDemoSpec()
		spec["fit"] = "strict"
		c.json("PUT", "/v1/deployments/a", spec)
		stages := c.json("GET", "/v1/deployments/a?wait=60s", nil)["plan"].([]any)
		first := stages[0].(map[string]any)["node"]
		last := stages[len(stages)-1].(map[string]any)["node"]
		if first == last {
			t.Fatalf("the model is not split: %v", stages)
		}
		want := r.image(c, "a")

		began := time.Now()
		answer := c.json("POST", "/v1/free", map[string]any{"devices": []string{fmt.Sprint(first, "/sim:0")}, "free_memory": true})
		if fmt.Sprint(answer["freed"]) != "[a]" || time.Since(began) > 5*time.Second {
			t.Fatalf("after %v: %v", time.Since(began), answer)
		}
		restore := scrambleUnnoticed(t, files[last])
		if r.image(c, "a") != want {
			t.Errorf("%s has read its file again", last)
		}
		restore()

		c.json("POST", "/v1/free", map[string]any{"devices": []string{fmt.Sprint(last, "/sim:0")}, "free_memory": true})
		defer scrambleUnnoticed(t, files[last])()
		if out, _, err := c.forward("a", tensor.F32, nil, r.inputs...); err == nil && string(floats(out...)) == want {
			t.Errorf("%s has kept its weights, although it was freed", last)
		}
	})
}

func TestRAMLimitRisesAtOnceWhenComfyUIReturnsMemory(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newTwoGPURig(t, 18e6, nil)
		r.available.Store(200e6)
		backoff.Sleep(t.Context(), 5*time.Second)
		low := readOnlyNode(t, r.conn).Record.HostMemoryBytes
		r.available.Store(1.5e9)
		r.client.json("POST", "/v1/lend", map[string]any{"node": "den", "device": "sim:0", "restore": true})
		if high := readOnlyNode(t, r.conn).Record.HostMemoryBytes; low > 200e6 || high < 1.2e9 {
			t.Errorf("the limit is %d bytes beside ComfyUI's models, and %d after they have left", low, high)
		}
	})
}

// This test starts a process, so it cannot be a simulation.
func TestGuestGetsTheRAMOfItsClientsModels(t *testing.T) {
	dir, _, _ := ownCopy(t)
	r := newDirectRig(t, func(attic *config.Config, _ []byte) {
		attic.Models.Dirs = []string{dir}
		attic.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 60e6, H2D: 4e9}, cpuOff}
	})
	cache := &cacheRig{T: t}
	spec := layeredDemoSpec()
	spec["excludes"] = []string{"den"}
	other := newWebClient(t, r.conn, "other")
	for name, c := range map[string]*webClient{"own": r.client, "foreign": other} {
		c.json("PUT", "/v1/deployments/"+name, spec)
		c.json("GET", "/v1/deployments/"+name+"?wait=60s", nil)
		c.json("POST", "/v1/free", map[string]any{"devices": []string{"attic"}})
	}
	cache.expect(r.client, "foreign:evicted:ram own:evicted:ram")
	if stream, code := r.openDevice(r.client, "attic", "sim:0"); stream == nil {
		t.Fatalf("attic refuses with %s", code)
	}
	cache.expect(r.client, "foreign:evicted:ram own:evicted:unloaded")
}
