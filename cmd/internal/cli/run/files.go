// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"bytes"
	"context"
	"fmt"
	"image"
	"image/jpeg"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/demo"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// runFiles are the files that a run will write. A nil one is not wanted.
type runFiles struct{ picture, latent *cmdutil.OutFile }

// headerBytes is more than what a PNG or a latent file has beside its values.
const headerBytes = 64 << 10

// reserve allocates disk space for the files before the first step.
func (f *runFlags) reserve(ctx context.Context, r sampler.Request) (files runFiles, err error) {
	shape, elements := r.Shape(), int64(0)
	for _, s := range r.Shapes() {
		n, err := s.Elements()
		if err != nil {
			return files, err
		}
		elements += n
	}
	if f.out != "" {
		dots := int(shape[2]) * int(shape[3]) * 4 * demo.Zoom * demo.Zoom
		if f.comfy.address != "" {
			dots = r.Width * r.Height * max(1, r.Frames/8)
		}
		if files.picture, err = cmdutil.ReserveFile(ctx, f.out, 4*dots+headerBytes, 0o666); err != nil {
			return files, err
		}
	}
	if f.saveLatent != "" {
		if files.latent, err = cmdutil.ReserveFile(ctx, f.saveLatent, 8*int(elements)+headerBytes, 0o666); err != nil {
			files.abort()
			return files, err
		}
	}
	return files, nil
}

func (f *runFiles) abort() {
	f.picture.Abort()
	f.latent.Abort()
}

func (f *runFiles) commit(ctx context.Context, flags *runFlags, r sampler.Request, result *sampler.Result) error {
	var latent []byte
	var err error
	if f.latent != nil || flags.comfy.address != "" {
		latent, err = encodeResult(r, result)
	}
	if err == nil && f.latent != nil {
		err = f.latent.Commit(latent)
	}
	switch {
	case err != nil || f.picture == nil:
		return err
	case flags.comfy.address != "":
		return flags.writeDecoded(ctx, r, f.picture, latent)
	}
	raw, err := EncodeImage(result, f.picture.Path)
	if err != nil {
		return err
	}
	return f.picture.Commit(raw)
}

func isJPEGName(name string) bool {
	end := strings.ToLower(filepath.Ext(name))
	return end == ".jpg" || end == ".jpeg"
}

func encodeJPEG(img image.Image) ([]byte, error) {
	var b bytes.Buffer
	err := jpeg.Encode(&b, img, &jpeg.Options{Quality: 95})
	return b.Bytes(), err
}

// EncodeImage encodes a result in the format of the file name's extension.
func EncodeImage(r *sampler.Result, name string) ([]byte, error) {
	img, err := demo.Decode(r.Latent, int(r.Shape[2]), int(r.Shape[3]))
	if err != nil {
		return nil, err
	}
	var b bytes.Buffer
	large := demo.Enlarge(img, demo.Zoom)
	if isJPEGName(name) {
		return encodeJPEG(large)
	}
	err = demo.EncodePNG(&b, large)
	return b.Bytes(), err
}

// encodeResult returns the file of a final latent.
func encodeResult(r sampler.Request, result *sampler.Result) ([]byte, error) {
	return encodeLatent(r, result.Latent, map[string]string{"digest": result.Digest, "numerics": result.Numerics})
}

// encodeLatent is the file of a latent of the model's space, with its facts
// beside those of the request.
func encodeLatent(r sampler.Request, latent []float32, facts map[string]string) ([]byte, error) {
	parts, err := r.Parts(latent)
	if err != nil {
		return nil, err
	}
	x := parts["x"]
	delete(parts, "x")
	outside := append([]float32{}, x.Values...)
	r.Model.Latent.ToVAE(1, outside)
	metadata := map[string]string{
		"model": r.Model.Name, "seed": fmt.Sprint(r.Seed), "steps": fmt.Sprint(r.Steps), "cfg": fmt.Sprint(r.CFG),
		"guidance": fmt.Sprint(r.Guidance), "scheduler": string(r.Scheduler),
	}
	if r.ParallelSteps {
		metadata["parallel_steps"] = "true"
	}
	maps.Copy(metadata, facts)
	data := []safetensors.Data{
		safetensors.FromFloat32s("latent", x.Shape, x.Values),
		safetensors.FromFloat32s("latent_tensor", x.Shape, outside),
		safetensors.FromFloat32s("latent_format_version_0", tensor.Shape{0}, nil),
	}
	for _, name := range slices.Sorted(maps.Keys(parts)) { // x.1, …
		data = append(data, safetensors.FromFloat32s("latent"+strings.TrimPrefix(name, "x"), parts[name].Shape, parts[name].Values))
	}
	var b bytes.Buffer
	err = safetensors.Encode(&b, data, metadata)
	return b.Bytes(), err
}

// stepFiles makes the folder of --save-steps and answers with what writes the
// latent after a step to it, nil without the flag. The folder must not hold
// anything yet: files of another run would be taken for this one's.
func (f *runFlags) stepFiles(ctx context.Context, r sampler.Request) (func(step int, latent []float32) error, error) {
	if f.saveSteps == "" {
		return nil, nil
	}
	if err := os.MkdirAll(f.saveSteps, 0o777); err != nil {
		return nil, fmt.Errorf("--save-steps: %w", err)
	}
	there, err := os.ReadDir(f.saveSteps)
	if err != nil {
		return nil, fmt.Errorf("--save-steps: %w", err)
	}
	if len(there) > 0 {
		return nil, cmdutil.UsageError(fmt.Errorf("--save-steps %s: the folder is not empty; name an empty or new folder", f.saveSteps))
	}
	return func(step int, latent []float32) error {
		raw, err := encodeLatent(r, latent, map[string]string{"step": fmt.Sprint(step)})
		if err != nil {
			return err
		}
		out, err := cmdutil.ReserveFile(ctx, filepath.Join(f.saveSteps, fmt.Sprintf("step-%05d.latent", step)), len(raw), 0o666)
		if err != nil {
			return fmt.Errorf("--save-steps: %w", err)
		}
		return out.Commit(raw)
	}, nil
}
