// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"runtime"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup"
	"github.com/distorch/distorch/internal/base/home"
	"github.com/distorch/distorch/internal/base/wholefile"
)

const savedFlagsFile = setup.SavedFlagsFile

// The flags that `up` remembers. Tokens and the ports without authentication are left out on purpose.
var (
	// Any of addressFlags replaces all saved networkFlags, which only make sense together.
	addressFlags = []string{"address", "listen", "advertise"}
	networkFlags = slices.Concat(addressFlags, []string{"etcd-listen", "etcd-peer-listen", "etcd-advertise", "agent-listen", "agent-advertise"})
	folderFlags  = []string{"models", "comfyui"}
	savedFlags   = slices.Concat(networkFlags, folderFlags, []string{"no-mdns", "etcd", "name", "memory", "reserve", "donate", "threads", "device", "cpu-isa"})
)

// saveFlags records the given and the restored flags. Folders become absolute.
func saveFlags(flags *pflag.FlagSet, dataDir string) (err error) {
	saved := map[string][]string{}
	for _, name := range savedFlags {
		f := flags.Lookup(name)
		if !f.Changed {
			continue
		}
		values := []string{f.Value.String()}
		if list, ok := f.Value.(pflag.SliceValue); ok {
			values = slices.Clone(list.GetSlice())
		}
		for i, path := range values {
			if path == "" || !slices.Contains(folderFlags, name) {
				continue
			}
			if values[i], err = filepath.Abs(home.Expand(strings.TrimSpace(path))); err != nil {
				return err
			}
		}
		saved[name] = values
	}
	raw, err := json.Marshal(saved)
	if err != nil {
		return err
	}
	return wholefile.Bytes(filepath.Join(dataDir, savedFlagsFile), wholefile.Private, append(raw, '\n'))
}

// hasSavedNetwork reports whether a network flag other than --address is saved.
func hasSavedNetwork(dataDir string) bool {
	var saved map[string][]string
	raw, err := wholefile.Read(filepath.Join(dataDir, savedFlagsFile))
	return err == nil && json.Unmarshal(raw, &saved) == nil &&
		slices.ContainsFunc(networkFlags, func(name string) bool { return name != "address" && saved[name] != nil })
}

// restoreFlags sets the saved flags for which cfg has no value from the user. It returns them as a
// command line. The caller must then load the configuration again.
func restoreFlags(flags *pflag.FlagSet, cfg *config.Config) (string, error) {
	file := filepath.Join(cfg.DataDir, savedFlagsFile)
	raw, err := wholefile.Read(file)
	if _, isUnreadable := errors.AsType[*fs.PathError](err); isUnreadable {
		return "", nil // a first start, or openProcess explains the problem of the data directory
	}
	var saved map[string][]string
	if err == nil {
		err = json.Unmarshal(raw, &saved)
	}
	if err != nil {
		return "", fmt.Errorf("read %s: %w", file, err)
	}
	isGiven := func(name string) bool {
		source := cfg.Origin(config.KeyOf(flags.Lookup(name))).Source
		return source != "default" && source != config.SourceFound
	}
	var line []string
	for _, name := range savedFlags {
		values, ok := saved[name]
		if !ok || isGiven(name) || slices.Contains(networkFlags, name) && slices.ContainsFunc(addressFlags, isGiven) {
			continue
		}
		f, text := flags.Lookup(name), strings.Join(values, ",")
		if list, ok := f.Value.(pflag.SliceValue); ok {
			err = list.Replace(values)
		} else {
			err = f.Value.Set(text)
		}
		if err != nil {
			return "", fmt.Errorf("read %s: --%s: %w", file, name, err)
		}
		f.Changed = true
		line = append(line, "--"+name+"="+diagnose.Quote(runtime.GOOS, text))
	}
	return strings.Join(line, " "), nil
}
