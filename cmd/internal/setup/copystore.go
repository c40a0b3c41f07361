// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/distorch/distorch/agent/disk"
	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/diskspace"
	"github.com/distorch/distorch/internal/base/home"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/internal/base/workfile"
)

const (
	// copyChoiceFile holds the copyChoice. It is not part of stateFile, because copies outlast a pairing.
	copyChoiceFile = "copies.json"
	// customCopiesName is the folder for copies in a folder that the owner has chosen. It is absent from the mount
	// point of a removed drive, and it keeps the owner's models there from being offered to other PCs.
	customCopiesName = "distorch-copies"

	keepFreeBytes = 10_000_000_000
	minLimitBytes = 1_000_000_000

	limitKey    = "models.cache"
	folderKey   = "models.cache_dir"
	keepFreeKey = "models.cache_keep_free"
)

// copyChoice is the owner's choice on the screen. Zero values mean the defaults.
type copyChoice struct {
	LimitBytes int64  `json:"limit_bytes,omitempty"`
	Folder     string `json:"folder,omitempty"`
}

// copyStore is the manager's access to the copies of other PCs' models, and to the agent's report of its work.
type copyStore struct {
	Options
	childPID int
}

func (s *localSystem) openCopies() copyStore { return copyStore{s.Options, int(s.childPID.Load())} }

// readChoice returns the owner's choice. It drops the parts that are invalid, or that a setting overrides.
func (c copyStore) readChoice() (choice copyChoice) {
	if readJSON(c.folder(), copyChoiceFile, &choice) != nil {
		return copyChoice{}
	}
	if choice.LimitBytes < 0 || c.isConfigured(limitKey) {
		choice.LimitBytes = 0
	}
	if !filepath.IsAbs(choice.Folder) || c.isConfigured(folderKey) {
		choice.Folder = ""
	}
	return choice
}

func (c copyStore) saveChoice(choice copyChoice) error {
	if err := writeJSON(c.folder(), copyChoiceFile, choice); err != nil {
		return fmt.Errorf("cannot save the setup in %s: %w; %s", c.folder(), err, writeAdvice)
	}
	return nil
}

// listSettings returns the node's settings for this screen, by key. An empty value leaves the default.
func (c copyStore) listSettings() map[string]string {
	choice := c.readChoice()
	settings := map[string]string{
		folderKey: choice.Folder, keepFreeKey: strconv.FormatInt(keepFreeBytes, 10), "agent.record_work": "true",
	}
	if choice.LimitBytes > 0 {
		settings[limitKey] = strconv.FormatInt(choice.LimitBytes, 10)
	}
	return settings
}

func (c copyStore) defaultFolder() string { return c.Config.DefaultCopiesDir() }

// findFolder returns the folder that the node uses for copies.
func (c copyStore) findFolder() string {
	return cmp.Or(c.readChoice().Folder, c.Config.CopiesDir())
}

// findLimit returns the node's limit for copies, in bytes.
func (c copyStore) findLimit() int64 {
	return cmp.Or(c.readChoice().LimitBytes, int64(c.Config.Models.Cache))
}

// nameSetting returns the description of the user's setting for a key, or "" if there is none.
func (c copyStore) nameSetting(key string) string {
	if !c.isConfigured(key) {
		return ""
	}
	return "your setting " + key + " (" + config.Env(key) + ")"
}

// readOwner returns the facts about the owner's costs. It may wait for a slow drive.
func (c copyStore) readOwner() flow.Owner {
	folder := c.findFolder()
	copies := flow.Copies{
		Folder: folder, UsedBytes: (&weights.Shelf{Dir: folder}).UsedBytes(), LimitBytes: c.findLimit(),
		IsCustomFolder: folder != c.defaultFolder(),
		LimitSetting:   c.nameSetting(limitKey), FolderSetting: c.nameSetting(folderKey),
	}
	if info, err := os.Stat(folder); err != nil || !info.IsDir() {
		copies.IsUnavailable = copies.IsCustomFolder
		folder = c.Config.DataDir // The node creates the default folder for its first copy.
	}
	if free, size, err := diskspace.Read(folder); err == nil && !copies.IsUnavailable {
		keepFree := int64(keepFreeBytes)
		if c.isConfigured(keepFreeKey) {
			keepFree = int64(c.Config.Models.CacheKeepFree)
		}
		copies.FreeBytes = free
		copies.MinFreeBytes = disk.MinFree(keepFree, size)
	}
	return flow.Owner{
		Copies: copies, Work: workfile.Read(c.Config.DataDir, c.childPID),
		IgnoresGames: pausefile.Dir(c.Config.DataDir).IgnoresGames(),
	}
}

// parseLimit returns the bytes of a typed limit. A number without a unit means gigabytes.
func parseLimit(text string) (int64, error) {
	if text = strings.TrimSpace(text); !strings.ContainsFunc(text, unicode.IsLetter) {
		text += " GB"
	}
	bytes, err := bytesize.Parse(text)
	if err != nil || bytes < minLimitBytes {
		return 0, errors.New("type a limit of at least 1 GB, such as 100 GB")
	}
	return int64(bytes), nil
}

// prepareFolder creates the folder for copies in a typed folder, and returns it. It returns "" for the default.
func (c copyStore) prepareFolder(text string) (string, error) {
	typed := filepath.Clean(home.Expand(strings.Trim(text, `" `))) // Windows' "Copy as path" adds the quotes.
	if !filepath.IsAbs(typed) || strings.ContainsFunc(typed, unicode.IsControl) {
		example := "/mnt/data"
		if runtime.GOOS == "windows" {
			example = `D:\AI`
		}
		return "", errors.New("type the full path of a folder, such as " + example)
	}
	if typed == c.defaultFolder() {
		return "", nil
	}
	if filepath.Base(typed) == customCopiesName {
		typed = filepath.Dir(typed)
	}
	if info, err := os.Stat(typed); err != nil || !info.IsDir() {
		return "", fmt.Errorf("there is no folder %s; create it or connect its drive, and try again", typed)
	}
	if isInside(typed, c.Config.DataDir) {
		return "", fmt.Errorf("the folder %s belongs to distorch itself; choose another one", typed)
	}
	folder := filepath.Join(typed, customCopiesName)
	if err := createWritableFolder(folder); err != nil {
		return "", fmt.Errorf("cannot write in %s: %w; choose another folder", typed, err)
	}
	return folder, nil
}

// isInside reports whether a path is a folder or lies below it, by any name of that folder.
func isInside(path, folder string) bool {
	outer, err := os.Stat(folder)
	if err != nil {
		return false
	}
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		path = resolved
	}
	for ; path != filepath.Dir(path); path = filepath.Dir(path) {
		if info, err := os.Stat(path); err == nil && os.SameFile(info, outer) {
			return true
		}
	}
	return false
}

func createWritableFolder(folder string) error {
	if err := os.Mkdir(folder, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	probe, err := os.CreateTemp(folder, ".probe-")
	if err != nil {
		return err
	}
	return errors.Join(probe.Close(), os.Remove(probe.Name()))
}

// deleteCopies deletes the copies, and none of the owner's files. The node must have stopped. It tries for 5 s,
// because on Windows the worker of a killed node keeps its files locked until it has ended.
func (c copyStore) deleteCopies(ctx context.Context) error {
	cache := &weights.Shelf{Dir: c.findFolder()}
	for triesLeft := 10; ; triesLeft-- {
		err := cache.DeleteAll()
		if err == nil {
			return nil
		}
		if triesLeft == 0 || !backoff.Sleep(ctx, time.Second/2) {
			return fmt.Errorf("cannot delete the copies in %s: %w; close the programs that use them, and try again",
				cache.Dir, err)
		}
	}
}

// deleteFolder deletes the copies, and then their folder if setup has created it and it is empty. It returns a note
// if something remains.
func (c copyStore) deleteFolder(ctx context.Context) (note string, _ error) {
	folder := c.findFolder()
	isCustom := folder != c.defaultFolder()
	if !isCustom && !isDataDir(c.Config.DataDir) {
		return "", nil
	}
	if isCustom && !exists(folder) {
		return "The folder " + folder + " is missing. If its drive holds copies, delete them yourself.", nil
	}
	if err := c.deleteCopies(ctx); err != nil {
		return "", err
	}
	if c.isConfigured(folderKey) || isLink(folder) || os.Remove(folder) == nil || !isCustom {
		return "", nil
	}
	return "Kept in " + folder + ": " + strings.Join(listNames(folder), ", "), nil
}

// describeCopies returns the item of the removal list for the copies, if there are any.
func (c copyStore) describeCopies() []string {
	cache := &weights.Shelf{Dir: c.findFolder()}
	used := cache.UsedBytes()
	if used == 0 {
		return nil
	}
	size := bytesize.Decimal(used, 999.95, bytesize.Tera)
	return []string{fmt.Sprintf("Copies of other PCs' models (%s) in %s", size, cache.Dir)}
}
