// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/recordedtest"
	"github.com/distorch/distorch/transport/identity"
)

// recordingControl is a cluster on which no VAE fits, and which keeps uploads where they are.
type recordingControl struct {
	*cluster
	*brought
}

func (recordingControl) Keep(_, digest string, file func(string) (string, error)) (string, error) {
	return file(digest)
}

func (c recordingControl) RecordSpec(_ context.Context, spec *pb.DeploymentSpec, r coordinator.Recordings) (*pb.DeploymentSpec, error) {
	if spec.Recorded.Part == "vae" {
		return nil, &coordinator.InfeasibleError{Deployment: spec.Name, Reason: "too large"}
	}
	spec.Model = "tiny"
	for digest := range r.Blobs {
		spec.Recorded.Files = append(spec.Recorded.Files, &pb.RecordedFile{Id: digest, Name: "upload", Brought: true})
	}
	return spec, nil
}

func (c recordingControl) Acquire(ctx context.Context, req coordinator.AcquireRequest) (string, error) {
	spec, err := c.RecordSpec(ctx, req.Spec, req.Recordings)
	if err == nil {
		c.change(func() { c.specs[spec.Name] = spec })
	}
	return req.Spec.Name, err
}

func TestRecordedSpec(t *testing.T) {
	r := newRig(t, func(c *Config) {
		control := recordingControl{cluster: c.Control.(*cluster)}
		c.Control, c.LoRAs = control, control
		c.Clients.(clients)[identity.SecretHash("earlier")] = Client{Name: "earlier", Scopes: coordinator.Scopes()[:3], Expires: time.Now().Add(time.Hour)}
	})
	lora := recordedtest.Encode(t, nil, recordedtest.LoRAWeights()...)
	chain := testChain
	chain.LoRA = "blob:" + digestOf(lora)
	graph, absent := r.putBytes("graph", chain.JSON(t)), strings.Repeat("0", 64)
	expect := func(token, part string, graphs []string, status int, text string) {
		t.Helper()
		list := strings.ReplaceAll(fmt.Sprintf("%q", graphs), " ", ",")
		a := r.do(token, "POST", "/v1/deployments", fmt.Appendf(nil, `{"name":"r","spec":{"recorded":{"part":%q,"graphs":%s}}}`, part, list))
		if a.status != status || !bytes.Contains(a.body, []byte(text)) {
			t.Errorf("got %d %s, want %d with %s", a.status, a.body, status, text)
		}
	}
	expect("earlier", "diffusion", []string{graph}, 403, "`distorch token revoke earlier` and then `distorch token create --client earlier --scopes run,deploy,lend,record`")
	expect("all", "diffusion", nil, 400, "give 1 to 8")
	expect("all", "diffusion", []string{"../x"}, 400, "give the SHA-256 of a blob")
	expect("all", "diffusion", []string{r.putBytes("graph", []byte("{"))}, 400, "invalid recorded graph")
	expect("all", "diffusion", []string{graph, absent, graph}, 409, fmt.Sprintf(`"missing":[%q,%q]`, absent, digestOf(lora)))
	r.do("all", "PUT", "/v1/blobs/"+digestOf(lora), lora)
	expect("all", "diffusion", []string{graph}, 200, fmt.Sprintf(`"recorded":{"part":"diffusion","files":[{"id":%q,"name":"upload","uploaded":true}]}`, digestOf(lora)))
	expect("all", "vae", []string{graph}, 409, `"feasible":false`)

	spec := fmt.Appendf(nil, `{"recorded":{"part":"diffusion","graphs":[%q]}}`, graph)
	for method, path := range map[string]string{"POST": "/v1/plan", "PUT": "/v1/deployments/other"} {
		if earlier, all := r.do("earlier", method, path, spec), r.do("all", method, path, spec); earlier.status != 403 || all.status != 200 {
			t.Errorf("%s %s: %d without the scope, and %d %s with it", method, path, earlier.status, all.status, all.body)
		}
	}
}
