// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package forwards sends forwards to a cluster's HTTPS endpoint, and times them.
//
// The benchmarks import it.
package forwards

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"strconv"
	"time"

	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/cluster"
)

// Request is a forward's body and its deployment.
type Request struct {
	Deployment string
	given      []safetensors.Data // the conditioning
	x          safetensors.Data
}

// NewFluxRequest returns a request for a square image of a FLUX model.
func NewFluxRequest(deployment string, f flux.Model, pixels, text int64, dtype tensor.DType) Request {
	return Request{
		Deployment: deployment,
		given:      []safetensors.Data{Zeros("context", tensor.F32, 1, text, f.Context), Zeros("y", tensor.F32, 1, f.Vector), Zeros("guidance", tensor.F32, 1)},
		x:          Zeros("x", dtype, 1, f.Channels, pixels/8, pixels/8),
	}
}

// Body encodes the per-step inputs.
func (a Request) Body(metadata map[string]string) ([]byte, error) {
	return Encode(metadata, a.x, safetensors.FromFloat32s("timestep", tensor.Shape{1}, []float32{0.75}))
}

// Zeros returns a tensor of zeros.
func Zeros(name string, d tensor.DType, shape ...int64) safetensors.Data {
	n := d.Size()
	for _, s := range shape {
		n *= int(s)
	}
	return safetensors.Data{Entry: safetensors.Entry{Name: name, DType: d, Shape: shape}, Bytes: make([]byte, n)}
}

// Encode returns tensors as a safetensors file.
func Encode(metadata map[string]string, all ...safetensors.Data) ([]byte, error) {
	var b bytes.Buffer
	err := safetensors.Encode(&b, all, metadata)
	return b.Bytes(), err
}

// Prepare sends the conditioning and returns its digest.
func (a Request) Prepare(ctx context.Context, w *cluster.Web) (string, error) {
	blob, err := Encode(nil, a.given...)
	if err != nil {
		return "", err
	}
	sum := sha256.Sum256(blob)
	digest := hex.EncodeToString(sum[:])
	_, err = w.Call(ctx, "PUT", "/v1/blobs/"+digest, blob)
	return digest, err
}

// Forward runs one forward. It returns the client's time, and the part of it that the cluster reports.
func (a Request) Forward(ctx context.Context, w *cluster.Web, digest, run string, step, branch int) (wall, own time.Duration, err error) {
	_, wall, own, err = a.Answer(ctx, w, digest, run, step, branch)
	return wall, own, err
}

// Answer is like Forward, and also returns the output.
func (a Request) Answer(ctx context.Context, w *cluster.Web, digest, run string, step, branch int) (values []byte, wall, own time.Duration, err error) {
	body, err := a.Body(map[string]string{"run": run, "step": strconv.Itoa(step), "branch": strconv.Itoa(branch), "conditioning": digest})
	if err != nil {
		return nil, 0, 0, err
	}
	began := time.Now()
	answer, err := w.Call(ctx, "POST", "/v1/deployments/"+a.Deployment+"/forward", body)
	wall = time.Since(began)
	if err != nil {
		return nil, 0, 0, err
	}
	f, err := safetensors.Parse(bytes.NewReader(answer))
	if err != nil {
		return nil, 0, 0, err
	}
	var timing struct {
		Forward float64 `json:"forward_s"`
	}
	if err := json.Unmarshal([]byte(f.Metadata()["timing"]), &timing); err != nil {
		return nil, 0, 0, err
	}
	for _, t := range f.Tensors() {
		all, _, err := f.Read(t.Name)
		if err != nil {
			return nil, 0, 0, err
		}
		values = append(values, all...)
	}
	return values, wall, time.Duration(timing.Forward * float64(time.Second)), nil
}
