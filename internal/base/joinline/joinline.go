// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package joinline builds the commands with which a machine joins a cluster. `distorch token create`
// and the page's view "Add a machine" show them.
//
// It imports only the standard library.
package joinline

import (
	"regexp"
	"strings"
)

const (
	downloads = "https://github.com/distorch/distorch/releases/latest/download/"
	image     = "ghcr.io/distorch/distorch"

	installFromSource = "go install github.com/distorch/distorch/cmd/distorch@"
)

// System has the commands for one operating system or container runtime.
type System struct {
	ID      string `json:"id"`
	Name    string `json:"name"`
	Shell   string `json:"shell"`             // where the commands are pasted
	Install string `json:"install,omitempty"` // empty: Join needs no installation
	Join    string `json:"join"`
	Note    string `json:"note"`
}

// Arguments returns the arguments of distorch that join with the token in a file. "-" is standard input.
func Arguments(tokenFile string) string { return "agent --join-file " + tokenFile }

// Systems returns the commands that join with a token. The token goes through standard input, so
// that it does not appear in the list of processes. version is the coordinator's.
func Systems(token, version string) []System {
	const (
		installUnix = "curl -fsSL " + downloads + "install.sh | sh"
		findsGPU    = "The agent finds that machine's ComfyUI and uses its models and its PyTorch. If it finds none, add `--comfyui` and the folder."
	)
	quoted, join := "'"+token+"' | ", Arguments("-")
	unix := "echo " + quoted + "distorch " + join
	all := []System{
		{ID: "windows", Name: "Windows", Shell: "PowerShell", Install: "irm " + downloads + "install.ps1 | iex", Join: quoted + "distorch " + join,
			Note: findsGPU + " When Windows asks, allow distorch on private networks."},
		{ID: "linux", Name: "Linux", Shell: "a terminal", Install: installUnix, Join: unix, Note: findsGPU},
		{ID: "macos", Name: "macOS", Shell: "Terminal", Install: installUnix, Join: unix, Note: findsGPU},
	}
	release := regexp.MustCompile(`^v?(\d+\.\d+\.\d+)$`).FindStringSubmatch(version)
	if release == nil { // only releases have install scripts and an image
		revision, caveat := sourceRevision(version)
		for i := range all {
			all[i].Install = installFromSource + revision
			all[i].Note += " This cluster was built from source, so the first command needs Go 1.26, and Go's `bin` folder on the PATH." + caveat
		}
		return all
	}
	return append(all, System{
		ID: "docker", Name: "Docker", Shell: "a terminal",
		Join: "echo " + quoted + "docker run -i --network host -v distorch:/var/lib/distorch " + image + ":" + release[1] + " " + join,
		Note: "This image has no PyTorch, so the machine computes on its CPU and donates RAM. A GPU needs an image with PyTorch.",
	})
}

// sourceRevision returns the commit of a version such as 0.2.0+7622bbe2c9f3. The caveat is a sentence with a leading
// space if installing that revision does not give the coordinator's program.
func sourceRevision(version string) (revision, caveat string) {
	switch m := regexp.MustCompile(`\+([0-9a-f]{12,40})(\.dirty)?$`).FindStringSubmatch(version); {
	case m == nil:
		return "main", " The coordinator's commit is not known. If the versions differ, copy the coordinator's program instead."
	case m[2] != "":
		return m[1], " The coordinator has uncommitted changes, which this command does not install."
	default:
		return m[1], ""
	}
}

// FixOfCaution returns the fix in a token's caution as a sentence, or the whole caution if it has no separate fix.
func FixOfCaution(caution string) string {
	if _, fix, ok := strings.Cut(caution, "; to let them, "); ok {
		fix = regexp.MustCompile(`--address \S+`).ReplaceAllString(fix, "`$0`")
		return "To let them join, " + fix + ". Then create a new command."
	}
	return caution
}
