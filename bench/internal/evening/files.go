// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/distorch/distorch/bench/internal/harness"
)

const (
	eveningScript = "comfyui/tests/bench_evening.py"
	// sparseFolder is a tmpfs, which reads holes without allocating pages. A disk's file system caches their zeros.
	sparseFolder = "/dev/shm"
	// cacheFolder keeps sparse model files and traces between runs. It can be deleted at any time between them.
	cacheFolder = ".cache/evening"
)

var errNoComfyUI = errors.New("give a checkout of ComfyUI with -comfyui, and its Python with -python")

// locateCache returns the cache's folder for this version of ComfyUI and of the scripts that fill it.
func locateCache(o *harness.Options) (string, error) {
	if o.ComfyUI == "" {
		return "", errNoComfyUI
	}
	digest := sha256.New()
	for _, source := range []string{
		filepath.Join(o.ComfyUI, "comfyui_version.py"), eveningScript, localStandInNodes,
		"comfyui/tests/bench_evening_gpu.py", "comfyui/tests/bench_evening_memory.py",
		"comfyui/tests/bench_evening_trace.py", "agent/engine/torch/torchtest/pc_cost.py",
	} {
		text, err := os.ReadFile(source)
		if err != nil {
			return "", fmt.Errorf("%w; run this in the repository, with a checkout of ComfyUI in -comfyui", err)
		}
		digest.Write(text)
	}
	return filepath.Abs(filepath.Join(cacheFolder, fmt.Sprintf("%.8x", digest.Sum(nil))))
}

// writeModelFiles writes files into a new folder below parent, and returns its path. density is "sparse" or "dense".
func writeModelFiles(
	ctx context.Context, o *harness.Options, parent, density string, files []modelFile,
) (string, error) {
	if o.ComfyUI == "" {
		return "", errNoComfyUI
	}
	dir, err := os.MkdirTemp(parent, "distorch-evening-")
	if err != nil {
		return "", err
	}
	write := exec.CommandContext(ctx, o.Python, "-B", filepath.FromSlash(eveningScript), o.ComfyUI, dir, density)
	for _, file := range files {
		write.Args = append(write.Args, string(file))
	}
	if out, err := write.CombinedOutput(); err != nil {
		return "", errors.Join(fmt.Errorf("write the model files: %w\n%s", err, out), os.RemoveAll(dir))
	}
	return filepath.Abs(dir)
}

// listMissing returns the files that a folder lacks, without duplicates.
func listMissing(dir string, files []modelFile) []modelFile {
	return slices.DeleteFunc(slices.Compact(slices.Sorted(slices.Values(files))), func(file modelFile) bool {
		_, err := os.Stat(file.pathIn(dir))
		return err == nil
	})
}

// cacheSparseFiles writes the files that the cache lacks. A file appears there only when it is complete.
func cacheSparseFiles(ctx context.Context, o *harness.Options, cache string, files []modelFile) error {
	missing := listMissing(cache, files)
	if len(missing) == 0 {
		return nil
	}
	if err := os.MkdirAll(cache, 0o700); err != nil {
		return err
	}
	written, err := writeModelFiles(ctx, o, cache, "sparse", missing)
	if err != nil {
		return err
	}
	for _, file := range missing {
		target := file.pathIn(cache)
		err = errors.Join(err, os.MkdirAll(filepath.Dir(target), 0o700), os.Rename(file.pathIn(written), target))
	}
	return errors.Join(err, os.RemoveAll(written))
}

// provideSparseFiles copies files from the cache into the run's folder below sparseFolder, and returns its path. The
// files stay until the run ends, because an agent's stored hashes are valid only for the same inode.
func provideSparseFiles(ctx context.Context, o *harness.Options, files []modelFile) (string, error) {
	cache, err := locateCache(o)
	if err != nil {
		return "", err
	}
	if err := cacheSparseFiles(ctx, o, cache, files); err != nil {
		return "", err
	}
	dir := filepath.Join(sparseFolder, filepath.Base(o.Dir)) // That name is unique to the run.
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	o.AddCleanup(func() { _ = os.RemoveAll(dir) }) // The measurements are complete, so a failure loses nothing.
	missing := listMissing(dir, files)
	if len(missing) == 0 {
		return dir, nil
	}
	// An agent takes a file with holes and a recent time for an unfinished download.
	command := exec.CommandContext(ctx, "cp", "--sparse=always", "--preserve=timestamps", "--parents", "-t", dir)
	command.Dir = cache
	for _, file := range missing {
		command.Args = append(command.Args, file.pathIn(""))
	}
	if out, err := command.CombinedOutput(); err != nil {
		return "", fmt.Errorf("copy the model files from %s: %w\n%s", cache, err, out)
	}
	return dir, nil
}

// linkModelFiles puts files of the folder source into the base directory of a ComfyUI, unless they are there.
func linkModelFiles(base, source string, files []modelFile) error {
	for _, file := range files {
		link := file.pathIn(filepath.Join(base, "models"))
		if err := os.MkdirAll(filepath.Dir(link), 0o700); err != nil {
			return err
		}
		err := os.Symlink(file.pathIn(source), link)
		if err != nil && !errors.Is(err, os.ErrExist) {
			return err
		}
	}
	return nil
}
