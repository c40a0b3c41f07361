// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/internal/wholefile"
)

func newInstallInto(env *cmdutil.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "install-into DIR",
		Short: "Copy this program into a folder, for a container without it",
		Long: `Copies this program into DIR, which is made if it is not there, and prints its
path. On Kubernetes an init container of distorch's own image, which has no shell,
puts it so into a volume; the container with PyTorch beside it runs it from there:
it needs no library. A program of that name in DIR is replaced in one step.`,
		Args: cmdutil.Args(1, "DIR"),
		RunE: func(_ *cobra.Command, args []string) error {
			path, err := installInto(args[0])
			if err != nil {
				return err
			}
			_, err = fmt.Fprintln(env.Stdout, path)
			return err
		},
	}
}

// installInto copies the running program and returns where it is.
func installInto(dir string) (string, error) {
	self, err := os.Executable()
	if err != nil {
		return "", fmt.Errorf("find this program's file: %w", err)
	}
	program, err := os.Open(self)
	if err != nil {
		return "", fmt.Errorf("read this program: %w", err)
	}
	defer program.Close()
	name := "distorch"
	if runtime.GOOS == "windows" {
		name += ".exe"
	}
	path := filepath.Join(dir, name)
	if err = os.MkdirAll(dir, 0o755); err == nil {
		err = wholefile.Write(path, 0o755, func(w io.Writer) error {
			_, err := io.Copy(w, program)
			return err
		})
	}
	if err != nil {
		if inner, ok := errors.AsType[*fs.PathError](err); ok { // it names the temporary file
			err = inner.Err
		}
		return "", fmt.Errorf("write %s: %w; name a folder with room that this user may write", path, err)
	}
	return path, nil
}
