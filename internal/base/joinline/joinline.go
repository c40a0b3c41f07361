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

// The linker sets these from make's DOWNLOAD_URL and REGISTRY. They are empty by default, because
// a command must never install from a name that a stranger could register.
var downloadURL, registry string

// System has the commands for one operating system or container runtime.
type System struct {
	ID      string `json:"id"`
	Name    string `json:"name"`
	Shell   string `json:"shell"`             // where the commands are pasted
	Prepare string `json:"prepare,omitempty"` // sentences that say how to get the file that Install needs
	Install string `json:"install,omitempty"` // empty: Join needs no installation
	Join    string `json:"join"`
	Note    string `json:"note"`
}

// Arguments returns the arguments of distorch that join with the token in a file. "-" is standard input.
func Arguments(tokenFile string) string { return "agent --join-file " + tokenFile }

// Systems returns the commands that join with a token. The token goes through standard input, so
// that it does not appear in the list of processes. version is the coordinator's.
func Systems(token, version string) []System {
	const findsGPU = "The agent finds that machine's ComfyUI and uses its models and its PyTorch. If it finds none, add `--comfyui` and the folder."
	quoted, join := "'"+token+"' | ", Arguments("-")
	unix := "echo " + quoted + "distorch " + join
	all := []System{
		System{ID: "windows", Name: "Windows", Shell: "PowerShell", Join: quoted + "distorch " + join,
			Note: findsGPU + " When Windows asks, allow distorch on private networks."}.withInstall("windows", "amd64"),
		System{ID: "linux", Name: "Linux", Shell: "a terminal", Join: unix, Note: findsGPU}.withInstall("linux", "amd64"),
		System{ID: "macos", Name: "macOS", Shell: "Terminal", Join: unix, Note: findsGPU}.withInstall("darwin", "arm64"),
	}
	if registry == "" {
		return all
	}
	image := registry + "/distorch:" + strings.ReplaceAll(version, "+", "_")
	return append(all, System{
		ID: "docker", Name: "Docker", Shell: "a terminal",
		Join: "echo " + quoted + "docker run -i --network host -v distorch:/var/lib/distorch " + image + " " + join,
		Note: "This image has no PyTorch, so the machine computes on its CPU and donates RAM. A GPU needs an image with PyTorch.",
	})
}

// withInstall adds the command that installs from the download location or, without one, from a copied archive.
func (s System) withInstall(system, arch string) System {
	if downloadURL != "" {
		s.Install = "curl -fsSL " + downloadURL + "/install.sh | sh"
		if system == "windows" {
			s.Install = "irm " + downloadURL + "/install.ps1 | iex"
		}
		return s
	}
	archive := "distorch-" + system + "-" + arch
	if system == "windows" {
		archive += ".zip"
		s.Install = "Expand-Archive -Force " + archive + ` "$env:LOCALAPPDATA\Programs"; $env:Path += ";$env:LOCALAPPDATA\Programs\distorch"`
	} else {
		archive += ".tar.gz"
		s.Install = "tar -xzf " + archive + " && sudo distorch/distorch install-into /usr/local/bin"
	}
	s.Prepare = "Copy `" + archive + "` to the new machine, and run this in its folder. `make dist` builds that archive in your clone of distorch."
	if system == "linux" {
		s.Prepare += " For an Arm CPU, replace `amd64` with `arm64`."
	}
	return s
}

// FixOfCaution returns the fix in a token's caution as a sentence, or the whole caution if it has no separate fix.
func FixOfCaution(caution string) string {
	if _, fix, ok := strings.Cut(caution, "; to let them, "); ok {
		fix = regexp.MustCompile(`--address \S+`).ReplaceAllString(fix, "`$0`")
		return "To let them join, " + fix + ". Then create a new command."
	}
	return caution
}
