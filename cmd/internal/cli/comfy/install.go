// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	carried "github.com/distorch/distorch"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/coordinator/comfy/pool"
	"github.com/distorch/distorch/internal/base/comfyinstall"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// packName is what the node pack is called in custom_nodes.
const packName = "distorch"

func newComfyInstall(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "install [DIR]",
		Short: "Install the distorch node pack into a ComfyUI",
		Long: `Copies the distorch node pack into the ComfyUI in DIR, and prints its path. DIR may
also be the custom_nodes folder itself. Without DIR, it takes your ComfyUI if it finds
exactly one. An installed pack is replaced. Restart ComfyUI afterwards.

The pack is built into this program, so neither git nor a download is needed. It is
licensed under GPL-3.0-or-later: see LICENSE in its folder. A copy of this program
goes into the pack's folder bin, so that ComfyUI's sidebar can start it.`,
		Example: `# Install or upgrade the node pack.
distorch comfy install ~/ComfyUI

# Name the custom_nodes folder directly.
distorch comfy install ~/ComfyUI/custom_nodes`,
		Args: cmdutil.Args(0, "DIR"),
	}
	program := cmd.Flags().String("program", "", "also copy the distorch program into this `folder`, as install-into does")
	from := cmd.Flags().String("from", "", "install the pack from this `folder` (default: the pack built into distorch)")
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		source, err := packFiles(*from)
		if err != nil {
			return err
		}
		dir, err := chooseComfyUI(args, comfyinstall.CurrentUser())
		if err != nil {
			return err
		}
		path, err := installPack(source, dir, env.Version)
		if err != nil {
			return err
		}
		if *program != "" {
			if _, err := installInto(*program); err != nil {
				return err
			}
		}
		_, err = fmt.Fprintln(env.Stdout, path)
		return err
	}
	return cmd
}

// chooseComfyUI returns the folder in args or, without one, that of the user's only ComfyUI.
func chooseComfyUI(args []string, user comfyinstall.User) (string, error) {
	if len(args) > 0 {
		return args[0], nil
	}
	dirs := cmdutil.Map(user.Installations(), func(in comfyinstall.Installation) string { return in.Dir })
	switch len(dirs) {
	case 0:
		return "", cmdutil.UsageError(errors.New("found no ComfyUI; name its folder: distorch comfy install DIR"))
	case 1:
		return dirs[0], nil
	}
	return "", cmdutil.UsageError(fmt.Errorf("found several ComfyUIs; name one of these folders: %s", strings.Join(dirs, ", ")))
}

// packFiles returns the node pack in the named folder, or the program's own if named is empty.
func packFiles(named string) (fs.FS, error) {
	if named == "" {
		return fs.Sub(carried.NodePack, "comfyui")
	}
	if _, err := os.Stat(filepath.Join(named, "startup.py")); err != nil {
		return nil, cmdutil.UsageError(fmt.Errorf("--from %s: that folder has no node pack; name the folder comfyui of distorch's repository, or leave --from out", named))
	}
	return os.DirFS(named), nil
}

// customNodes returns the custom_nodes folder of the ComfyUI in dir. The portable build has it
// one level down, and dir may be that folder itself.
func customNodes(dir string) (string, error) {
	for _, nodes := range []string{filepath.Join(dir, "custom_nodes"), filepath.Join(dir, "ComfyUI", "custom_nodes")} {
		if info, err := os.Stat(nodes); err == nil && info.IsDir() {
			return nodes, nil
		}
	}
	if filepath.Base(filepath.Clean(dir)) != "custom_nodes" {
		return "", cmdutil.UsageError(fmt.Errorf("%s has no custom_nodes; name the folder of a ComfyUI, or its custom_nodes", dir))
	}
	return dir, nil
}

// installPack replaces the pack in a ComfyUI by source and the running program, and returns its path.
func installPack(source fs.FS, comfyUI, version string) (string, error) {
	dir, err := customNodes(comfyUI)
	if err != nil {
		return "", err
	}
	target, part := filepath.Join(dir, packName), filepath.Join(dir, "."+packName+"-part")
	if _, err := os.Stat(filepath.Join(target, ".git")); err == nil {
		return "", fmt.Errorf("%s is a clone of the repository; bring it up to date with git pull, or remove it first", target)
	}
	err = errors.Join(os.MkdirAll(dir, 0o755), os.RemoveAll(part))
	if err == nil {
		err = os.CopyFS(part, source)
	}
	if err == nil {
		err = addProgram(part, version)
	}
	if err == nil {
		err = replacePack(part, target)
	}
	if err != nil {
		return "", errors.Join(fmt.Errorf("install the node pack into %s: %w", dir, err), os.RemoveAll(part))
	}
	return target, nil
}

// replacePack moves the folder part to target. It renames the old pack before deleting it, so that
// the pack stays complete if Windows has locked a running program in it.
func replacePack(part, target string) error {
	old := part + ".disabled" // ComfyUI skips folders with this suffix
	if err := os.RemoveAll(old); err != nil {
		return err
	}
	err := wholefile.Rename(target, old)
	if errors.Is(err, syscall.EXDEV) { // overlayfs cannot rename a folder of a container's image
		err = os.RemoveAll(target)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w; close ComfyUI, and run a copy of distorch that is outside the pack", err)
	}
	if err := wholefile.Rename(part, target); err != nil {
		return errors.Join(err, wholefile.Rename(old, target))
	}
	_ = os.RemoveAll(old) // the next installation deletes any rest
	return nil
}

func newComfyWait() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "wait URL",
		Short: "Wait until a ComfyUI's queue is empty",
		Long: `Waits until the queue of the ComfyUI at URL has been empty for the --quiet time, or
until that ComfyUI has stopped. On Kubernetes, a worker's pod runs this before it
stops, so that its current prompt can finish.`,
		Example: `# Wait until ComfyUI is idle.
distorch comfy wait http://127.0.0.1:8188

# Wait until it has been idle for a minute.
distorch comfy wait http://127.0.0.1:8188 --quiet 1m`,
		Args: cmdutil.Args(1, "URL"),
	}
	quiet := cmd.Flags().Duration("quiet", 5*time.Second, "how long the queue must stay empty")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		url, err := pool.ParseURL(args[0])
		if err != nil {
			return cmdutil.UsageError(err)
		}
		return waitForQuiet(cmd.Context(), *quiet, func(ctx context.Context) (int, error) { return pool.Prompts(ctx, url) })
	}
	return cmd
}

// isRefused reports whether a connection was refused.
func isRefused(err error) bool {
	dial, ok := errors.AsType[*net.OpError](err)
	return ok && dial.Op == "dial" && !dial.Timeout()
}

// waitForQuiet asks until no prompt was there for a time. A ComfyUI that does not answer
// may be at work; one whose port is closed is not.
func waitForQuiet(ctx context.Context, quiet time.Duration, prompts func(context.Context) (int, error)) error {
	t := time.NewTicker(max(min(quiet/5, time.Second), 10*time.Millisecond))
	defer t.Stop()
	since := time.Now()
	for {
		n, err := prompts(ctx)
		switch {
		case isRefused(err):
			return nil
		case n > 0 || err != nil:
			since = time.Now()
		case time.Since(since) >= quiet:
			return nil
		}
		select {
		case <-t.C:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
