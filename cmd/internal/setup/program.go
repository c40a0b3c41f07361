// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/wholefile"
)

// replacedInfix is in the name of an earlier copy that was running when it was replaced.
const replacedInfix = ".replaced-"

func (o Options) programPath() string {
	if runtime.GOOS == "windows" {
		return filepath.Join(o.folder(), "distorch.exe")
	}
	return filepath.Join(o.folder(), "distorch")
}

// InstallCopy copies the running program to its fixed path, unless a newer one is there, and returns that path.
// Windows ties firewall rules to paths, and a running program would lock the node pack's folder against upgrades.
func InstallCopy(o Options) (string, error) {
	source, err := os.Executable()
	if err == nil {
		err = upgradeCopy(source, o.programPath(), describeThisBuild())
	}
	if err != nil {
		return "", fmt.Errorf("cannot copy the program to %s: %w; free some disk space, and check the folder's permissions", o.programPath(), err)
	}
	return o.programPath(), nil
}

// upgradeCopy replaces target by source, whose build is own, unless target is an intact newer build. Several ComfyUIs
// with different node packs share the copy, and an older program may not read a newer one's data.
func upgradeCopy(source, target string, own build) error {
	folder := filepath.Dir(target)
	var installed build
	_ = readJSON(folder, buildFile, &installed) // It is missing before the first copy.
	if installed.isNewerThan(own) && hashFile(target) == installed.SHA256 {
		return os.Chmod(target, 0o700)
	}
	if err := copyProgram(source, target); err != nil {
		return err
	}
	if source == target && own.Version == installed.Version && own.CommitUnix == installed.CommitUnix {
		return nil // This is the copy itself, whose start needs no checksum.
	}
	if own.SHA256 = hashFile(source); own == installed {
		return nil
	}
	return writeJSON(folder, buildFile, own)
}

// copyProgram replaces target if its content differs from source. After an error the old target remains.
func copyProgram(source, target string) error {
	if err := os.MkdirAll(filepath.Dir(target), 0o700); err != nil {
		return err
	}
	defer deleteReplacedCopies(filepath.Dir(target))
	if source == target || hasSameContent(source, target) {
		return os.Chmod(target, 0o700)
	}
	in, err := os.Open(source)
	if err != nil {
		return err
	}
	defer in.Close()
	replaced := target + replacedInfix + strconv.FormatInt(time.Now().UnixNano(), 10)
	err = wholefile.Write(target, 0o700, func(w io.Writer) error {
		if _, err := io.Copy(w, in); err != nil || runtime.GOOS != "windows" || !exists(target) {
			return err
		}
		return wholefile.Rename(target, replaced) // Windows can rename a running program, but cannot overwrite it
	})
	if err != nil && exists(replaced) {
		return errors.Join(err, wholefile.Rename(replaced, target))
	}
	return err
}

func deleteReplacedCopies(folder string) {
	for _, name := range listNames(folder) {
		if strings.Contains(name, replacedInfix) {
			_ = os.Remove(filepath.Join(folder, name)) // a running one is deleted at a later start
		}
	}
}

func hasSameContent(pathA, pathB string) bool {
	a, err := os.Open(pathA)
	if err != nil {
		return false
	}
	defer a.Close()
	b, err := os.Open(pathB)
	if err != nil {
		return false
	}
	defer b.Close()
	chunkA, chunkB := make([]byte, 1<<20), make([]byte, 1<<20)
	for {
		n, errA := io.ReadFull(a, chunkA)
		m, errB := io.ReadFull(b, chunkB)
		if !bytes.Equal(chunkA[:n], chunkB[:m]) {
			return false
		}
		if errA != nil || errB != nil {
			return errors.Is(errA, errB) // both have ended
		}
	}
}
