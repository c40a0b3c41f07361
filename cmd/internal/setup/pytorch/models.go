// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
)

// modelFile matches the same names as MODEL_FILE in the node pack.
var modelFile = regexp.MustCompile(`(?i)\.(safetensors|sft|gguf|ckpt|pt2?|pth|bin|pkl|onnx)$`)

// takeModels moves the files that the owner has copied into an earlier installation to the same places in c. Those are
// all files of the folder models, and the models in the folders of c's packs. A skipped pack may return, so it counts.
func (c ComfyUI) takeModels(earlier ComfyUI) error {
	err := moveFiles(filepath.Join(earlier.source(), "models"), filepath.Join(c.source(), "models"), false)
	for _, pack := range c.Packs {
		err = errors.Join(err, moveFiles(earlier.packFolder(pack.Folder()), c.packFolder(pack.Folder()), true))
	}
	return err
}

// moveFiles moves the files and links below from that to lacks. In a pack, it moves only links, model files and the
// data of Hugging Face's model directories, because the other files belong to the pack's earlier version.
func moveFiles(from, to string, isInPack bool) error {
	entries, err := os.ReadDir(from)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	isModelDirectory := exists(from, "config.json") && slices.ContainsFunc(entries, isModelFile)
	for _, e := range entries {
		source, target := filepath.Join(from, e.Name()), filepath.Join(to, e.Name())
		switch {
		case e.IsDir():
			err = errors.Join(err, moveFiles(source, target, isInPack))
		case !e.Type().IsRegular(): // An archive's links are not unpacked, so the owner has made it.
			err = errors.Join(err, moveLink(source, target))
		case !isInPack || isModelFile(e) || isModelDirectory && filepath.Ext(e.Name()) != ".py":
			err = errors.Join(err, moveIfMissing(source, target))
		}
	}
	return err
}

func isModelFile(e fs.DirEntry) bool { return modelFile.MatchString(e.Name()) }

// moveLink is moveIfMissing, but the link also replaces a folder that has only empty files, as ComfyUI's do.
func moveLink(source, target string) error {
	if info, err := os.Lstat(target); err == nil && info.IsDir() {
		entries, _ := os.ReadDir(target) //nolint:errcheck // empty after an error
		for _, e := range entries {
			if info, err := e.Info(); err == nil && info.Mode().IsRegular() && info.Size() == 0 {
				_ = os.Remove(filepath.Join(target, e.Name()))
			}
		}
		_ = os.Remove(target) // A folder with content stays.
	}
	return moveIfMissing(source, target)
}

func moveIfMissing(source, target string) error {
	if _, err := os.Lstat(target); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(target), 0o755); err != nil {
		return err
	}
	return os.Rename(source, target)
}
