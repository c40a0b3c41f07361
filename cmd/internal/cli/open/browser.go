// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package open

import (
	"context"
	"errors"
	"fmt"
	"html"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// desktop describes how a machine starts a browser.
type desktop struct {
	system     string // a value of GOOS, or "wsl"
	browser    string // the variable BROWSER
	hasDisplay bool
	folder     string // for the redirect file; empty: the temporary folder
}

func thisDesktop() desktop {
	d := desktop{system: runtime.GOOS, browser: os.Getenv("BROWSER"), hasDisplay: os.Getenv("DISPLAY") != "" || os.Getenv("WAYLAND_DISPLAY") != ""}
	if d.system == "linux" && os.Getenv("WSL_DISTRO_NAME") != "" {
		d.system = "wsl"
	}
	// Ubuntu's browsers are snaps, which can read neither /tmp nor hidden folders.
	if home, err := os.UserHomeDir(); err == nil && d.system == "linux" && cmdutil.FileExists(filepath.Join(home, "snap")) {
		d.folder = home
	}
	return d
}

// command returns the program and its arguments that open a file in the browser, without the file.
func (d desktop) command() ([]string, error) {
	switch browser := strings.Fields(d.browser); {
	case d.system == "windows", d.system == "wsl":
		return []string{"rundll32.exe", "url.dll,FileProtocolHandler"}, nil
	case len(browser) > 0:
		return browser, nil
	case d.system == "darwin":
		return []string{"open"}, nil
	case d.hasDisplay:
		return []string{"xdg-open"}, nil
	}
	return nil, errors.New("this terminal has no display")
}

// Browser opens a secret link in this desktop's browser. After a success, the caller must call removeFile.
func Browser(ctx context.Context, link string) (removeFile func(), err error) {
	return openBrowser(ctx, thisDesktop(), link)
}

// openBrowser starts a browser on a private file that redirects to the link. The link itself would
// be visible to other users in the list of processes. The caller must call removeFile.
func openBrowser(ctx context.Context, d desktop, link string) (removeFile func(), err error) {
	args, err := d.command()
	if err != nil {
		return nil, err
	}
	file, err := writeRedirect(d.folder, link)
	if err != nil {
		return nil, err
	}
	removeFile = func() { _ = os.Remove(file) } // its link expires anyway
	if err := startBrowser(ctx, d, args, file); err != nil {
		removeFile()
		return nil, err
	}
	return removeFile, nil
}

func startBrowser(ctx context.Context, d desktop, args []string, file string) error {
	if d.system == "wsl" {
		windowsPath, err := exec.CommandContext(ctx, "wslpath", "-w", file).Output()
		if err != nil {
			return fmt.Errorf("wslpath: %w", err)
		}
		file = strings.TrimSpace(string(windowsPath))
	}
	cmd := exec.CommandContext(context.WithoutCancel(ctx), args[0], append(args[1:], file)...)
	detach(cmd)
	if err := cmd.Start(); err != nil {
		return err
	}
	go cmd.Wait() //nolint:errcheck // the program may be the browser itself, which runs for hours
	return nil
}

// writeRedirect writes an HTML file that only this user can read, and returns its path.
func writeRedirect(folder, link string) (string, error) {
	f, err := os.CreateTemp(folder, "distorch-open-*.html")
	if err != nil {
		return "", err
	}
	_, err = fmt.Fprintf(f, `<!doctype html><meta charset="utf-8"><meta http-equiv="refresh" content="0;url=%s"><title>distorch</title><a href="%[1]s">Open distorch</a>`, html.EscapeString(link))
	if err = errors.Join(err, f.Close()); err != nil {
		return "", errors.Join(err, os.Remove(f.Name()))
	}
	return f.Name(), nil
}
