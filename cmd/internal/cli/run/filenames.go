// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/internal/base/dirlist"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Kinds of files that a run writes.
const (
	kindImage  = "image"
	kindLatent = "latent"
)

func imageExtensions() []string { return []string{".png", ".jpg", ".jpeg"} }

// unsupportedExtensions are names of pictures that are not written here.
func unsupportedExtensions() []string {
	return []string{".webp", ".gif", ".bmp", ".tif", ".tiff", ".avif", ".jxl", ".mp4", ".webm"}
}

// kindOf is what a file is by its first bytes; empty where it is neither, or is not
// there.
func kindOf(path string) string {
	f, err := os.Open(path)
	if err != nil {
		return ""
	}
	defer f.Close()
	head := make([]byte, 9)
	n, _ := io.ReadFull(f, head)
	switch start := string(head[:n]); {
	case strings.HasPrefix(start, "\x89PNG"), strings.HasPrefix(start, "\xff\xd8\xff"), strings.HasPrefix(start, "RIFF"), strings.HasPrefix(start, "GIF8"):
		return kindImage
	case n == len(head) && head[8] == '{' && head[7] == 0:
		return kindLatent
	}
	return ""
}

// checkFileKind refuses a file whose name or content says that it is of the other kind.
func checkFileKind(flag, path, kind string) error {
	if path == "" {
		return nil
	}
	end := strings.ToLower(filepath.Ext(path))
	says := ""
	if slices.Contains(append(imageExtensions(), unsupportedExtensions()...), end) {
		says = kindImage
	}
	switch is := kindOf(path); {
	case kind == kindImage && slices.Contains(unsupportedExtensions(), end):
		return cmdutil.UsageError(fmt.Errorf("%s %s: images are written as PNG or JPEG; name it %s.png", flag, path, strings.TrimSuffix(path, filepath.Ext(path))))
	case kind == kindLatent && says == kindImage:
		return cmdutil.UsageError(fmt.Errorf("%s %s: this flag writes a latent, not an image; name it %s.latent", flag, path, strings.TrimSuffix(path, filepath.Ext(path))))
	case is != "" && is != kind:
		return cmdutil.UsageError(fmt.Errorf("%s %s: the existing %s file would be replaced by the %s; choose another name", flag, path, is, kind))
	}
	return nil
}

// chooseFile chooses a file for the result where no flag names one; chosen is its name. A
// program, which reads JSON, gets the files that it asks for.
func (f *runFlags) chooseFile(r sampler.Request, person bool) (chosen string, err error) {
	video := r.Model.Companions.Rate > 0 && f.comfy.address != ""
	if ends := strings.EqualFold(filepath.Ext(f.out), ".mp4"); video && f.out != "" && !ends {
		return "", cmdutil.UsageError(fmt.Errorf("--out %s: %s makes videos; name it %s.mp4", f.out, r.Model.Variant, strings.TrimSuffix(f.out, filepath.Ext(f.out))))
	}
	picture := f.out
	if video {
		picture = ""
	}
	if err := errors.Join(checkFileKind("--out", picture, kindImage), checkFileKind("--save-latent", f.saveLatent, kindLatent)); err != nil {
		return "", err
	}
	if f.out != "" || f.saveLatent != "" || f.saveSteps != "" || !person {
		return "", nil
	}
	name, end := &f.saveLatent, ".latent"
	switch {
	case video:
		name, end = &f.out, ".mp4"
	case r.Model.Demo || f.comfy.address != "":
		name, end = &f.out, ".png"
	}
	*name = unusedName(r.Deployment, end)
	return *name, nil
}

// admit asks the coordinator about a request that exceeds the deployment's workload in some
// dimension, so that a refused request reserves no disk space. Only the coordinator knows whether
// such a request fits.
func admit(ctx context.Context, o *cmdutil.Client, spec *pb.DeploymentSpec, r sampler.Request) error {
	placed := spec.GetWorkload().GetDims()
	if int64(r.Width) <= placed["width"] && int64(r.Height) <= placed["height"] && int64(r.Frames) <= max(1, placed["frames"]) {
		return nil
	}
	return cmdutil.FromRPC("", sampler.Admit(ctx, o.Endpoint, r))
}

// prepare reserves disk space for a run's files before the first step. chosen is the default
// file name, if no flag names a file.
func (f *runFlags) prepare(ctx context.Context, w io.Writer, r sampler.Request, person bool) (files runFiles, chosen string, err error) {
	if chosen, err = f.chooseFile(r, person); err != nil {
		return files, "", err
	}
	files, err = f.reserve(ctx, r)
	if err != nil && ctx.Err() == nil && chosen != "" { // nobody asked for it
		fmt.Fprintf(w, "distorch: the result will not be kept: %v\n", err)
		return files, "", nil
	}
	return files, chosen, err
}

// reportResult says where the result is, if nobody named a file, and what is wrong with it.
func reportResult(w io.Writer, chosen string, r *sampler.Result) {
	if chosen != "" {
		fmt.Fprintf(w, "distorch: the result is in %s; --out and --save-latent choose another file\n", chosen)
	}
	if !isFinite(r.Latent) {
		warnNotFinite(w)
	}
}

// warnNotFinite says what to do about a latent that has values which are no numbers.
func warnNotFinite(w io.Writer) {
	fmt.Fprintln(w, "distorch: the latent has NaN or infinite values, so the checkpoint or a LoRA is damaged: run with every LoRA at strength 0 to find out which, and download that file again")
}

// unusedName returns a file name that neither exists nor is reserved by another run.
func unusedName(base, end string) string {
	name := base + end
	for n := 2; ; n++ {
		_, err := os.Lstat(name)
		claimed := dirlist.Find(filepath.Dir(name), "."+filepath.Base(name)+".", ".part")
		if errors.Is(err, fs.ErrNotExist) && len(claimed) == 0 || n > 1e6 {
			return name
		}
		name = fmt.Sprintf("%s-%d%s", base, n, end)
	}
}
