// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"image/png"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/quality"
)

// comparisonFiles are the files that --compare writes.
type comparisonFiles struct {
	flags         *runFlags
	request       sampler.Request
	exact, method runFiles
	difference    *cmdutil.OutFile // of the worst frame
}

// reserve names the files after --out, and allocates their disk space. Without --out, it overwrites no file.
func (c *comparisonFiles) reserve(ctx context.Context, method quality.Rendering) (err error) {
	f := *c.flags
	chosen, err := f.chooseFile(c.request, true)
	if err != nil {
		return err
	}
	end := filepath.Ext(f.out)
	base := strings.TrimSuffix(f.out, end)
	name := func(side, end string) string {
		if chosen != "" {
			return unusedName(c.request.Deployment+"-"+side, end)
		}
		return base + "-" + side + end
	}
	f.out = name("exact", end)
	if c.exact, err = f.reserve(ctx, c.request); err != nil {
		return err
	}
	f.out = name(strings.ReplaceAll(method.Method(), " ", "-"), end)
	if c.method, err = f.reserve(ctx, c.request); err != nil {
		return err
	}
	if c.difference, err = cmdutil.ReserveFile(ctx, name("difference", ".png"), 4*c.request.Width*c.request.Height+headerBytes, 0o666); err != nil {
		return err
	}
	return f.checkDecodable(ctx, c.request)
}

func (c *comparisonFiles) paths() []string {
	return []string{c.exact.picture.Path, c.method.picture.Path, c.difference.Path}
}

func (c *comparisonFiles) abort() {
	c.exact.abort()
	c.method.abort()
	c.difference.Abort()
}

// commit decodes and writes both results, measures them, and writes their difference.
func (c *comparisonFiles) commit(ctx context.Context, method quality.Rendering, exact, changed *sampler.Result) (*quality.Measurement, error) {
	exactFrames, exactErr := c.commitSide(ctx, c.exact, exact)
	methodFrames, methodErr := c.commitSide(ctx, c.method, changed) // keeps its latent, too, if decoding fails
	if err := cmp.Or(exactErr, methodErr); err != nil {
		return nil, err
	}
	if method.Frames = len(exactFrames); len(methodFrames) != method.Frames {
		return nil, fmt.Errorf("--compare: ComfyUI decoded %d and %d frames from latents of one size", method.Frames, len(methodFrames))
	}
	m, worst, err := quality.MeasureRendering(c.request.Deployment, method, method.Frames, func(i int) (quality.FramePair, error) {
		a, errA := png.Decode(bytes.NewReader(exactFrames[i]))
		b, errB := png.Decode(bytes.NewReader(methodFrames[i]))
		if err := cmp.Or(errA, errB, context.Cause(ctx)); err != nil {
			return quality.FramePair{}, fmt.Errorf("--compare: read frame %d: %w", i+1, err)
		}
		return quality.FramePair{Number: i + 1, Exact: quality.NewFrame(a), Method: quality.NewFrame(b)}, nil
	})
	if err != nil {
		return nil, err
	}
	var difference bytes.Buffer
	if err := png.Encode(&difference, worst.Difference().Image()); err != nil {
		return nil, err
	}
	return m, c.difference.Commit(difference.Bytes())
}

// commitSide writes one result. It returns its frames as PNG files, because JPEG and MP4 add errors of their own.
func (c *comparisonFiles) commitSide(ctx context.Context, files runFiles, result *sampler.Result) ([][]byte, error) {
	if err := files.commit(ctx, c.flags, c.request, result); err != nil {
		return nil, err
	}
	if c.flags.comfy.address == "" {
		frame, err := EncodeImage(result, ".png")
		return [][]byte{frame}, err
	}
	latent, err := encodeResult(c.request, result) // the same file again, so ComfyUI has its frames cached
	if err != nil {
		return nil, err
	}
	return c.flags.comfy.decode(ctx, c.request.Model, latent, true)
}
