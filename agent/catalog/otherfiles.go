// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/model/checkpoint"
)

// otherEnding says whether a file that is no checkpoint by its name may be what
// someone takes for one: PyTorch's files, archives, and model.safetensors.part.
func otherEnding(path string) bool {
	ext := strings.ToLower(filepath.Ext(path))
	return slices.Contains([]string{".ckpt", ".pt", ".pth", ".bin", ".pkl", ".zip", ".7z", ".rar", ".tar", ".gz"}, ext) ||
		ext != "" && checkpoint.IsCheckpointName(path[:len(path)-len(ext)]) && !slices.Contains(notes(), ext)
}

// notes are endings of what programs write about a model beside it.
func notes() []string {
	return []string{".aria2", ".info", ".json", ".lock", ".log", ".md5", ".metadata", ".png", ".sha256"}
}

// unfinished says whether a file's name is that of a download before its end.
func unfinished(path string) bool {
	return slices.Contains([]string{
		".part", ".partial", ".crdownload", ".download", ".downloading", ".filepart", ".incomplete", ".opdownload", ".temp", ".tmp", ".!qb", ".!ut",
	}, strings.ToLower(filepath.Ext(path)))
}

// Beside says why a file of Listing.Beside is not used.
func Beside(path string) Skipped {
	info, err := os.Stat(path)
	if err != nil {
		return Skipped{Path: path, Err: err}
	}
	s := Skipped{Path: path, Bytes: info.Size()}
	ext := filepath.Ext(path)
	if unfinished(path) {
		s.Growing = time.Since(info.ModTime()).Abs() < settled
		s.Err = fmt.Errorf("an unfinished download; it is used once it is complete and its name no longer ends in %s", ext)
		return s
	}
	if _, s.Err = Describe(path); s.Err == nil {
		s.Err = errors.New("a model with the wrong file extension; rename it to end in .safetensors or .gguf")
	}
	return s
}
