// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import (
	"cmp"
	"fmt"
	"strings"
)

// Systems whose commands differ from those of a generic Linux.
const (
	windows = "windows"
	darwin  = "darwin"
	wsl     = "wsl"
)

// System returns the system whose commands the fixes use: windows, darwin, wsl, the kind of
// container, or a Linux ID such as ubuntu.
func (f Facts) System() string {
	goos, _, _ := strings.Cut(f.Platform, "/")
	switch {
	case goos == windows, goos == darwin:
		return goos
	case f.Container != "":
		return f.Container
	case f.WSL:
		return wsl
	}
	return cmp.Or(f.OS, goos)
}

// SystemOf returns the system of another machine. It falls back to the platform, because a stored
// record may have only that.
func SystemOf(system, platform string) string {
	return cmp.Or(system, Facts{Platform: platform}.System())
}

// slash returns the system's path separator.
func (f Facts) slash() string {
	if f.System() == windows {
		return `\`
	}
	return "/"
}

// asRoot returns a command in the form that runs it with administrator rights.
func asRoot(system, command string) string {
	if system == windows {
		return command + " (as administrator)"
	}
	return "sudo " + command
}

// Quote quotes s as one argument for the system's shell.
func Quote(system, s string) string {
	plain := "/._-+:@%"
	if system == windows {
		plain += `\~`
	}
	if s != "" && strings.IndexFunc(s, func(r rune) bool {
		return !strings.ContainsRune(plain, r) && (r < '0' || r > '9') && (r < 'A' || r > 'Z') && (r < 'a' || r > 'z')
	}) < 0 {
		return s
	}
	if system == windows {
		return `"` + s + `"` // Windows paths cannot contain a double quote
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}

// OpenPort returns the command that opens a TCP port in a system's usual firewall. system may be empty.
func OpenPort(system, port string) string {
	rule := "netsh advfirewall firewall add rule name=distorch dir=in action=allow protocol=TCP localport=" + port
	switch system {
	case windows, "": // on other systems, this command prints the right one
		return allowCommand
	case wsl:
		return "in Windows, as administrator: " + rule + "; and networkingMode=mirrored in .wslconfig"
	case darwin:
		return `sudo /usr/libexec/ApplicationFirewall/socketfilterfw --add "$(which distorch)"`
	case "docker", "podman":
		return fmt.Sprintf("%s run -p %s:%s …, and the host's firewall", system, port, port)
	case "kubernetes":
		return "a NetworkPolicy that admits TCP port " + port
	case "fedora", "rhel", "centos", "rocky", "almalinux", "ol", "amzn", "sles", "opensuse-leap", "opensuse-tumbleweed":
		return fmt.Sprintf("sudo firewall-cmd --permanent --add-port=%s/tcp && sudo firewall-cmd --reload", port)
	case "nixos":
		return fmt.Sprintf("networking.firewall.allowedTCPPorts = [ %s ];", port)
	case "ubuntu", "linuxmint", "pop":
		return fmt.Sprintf("sudo ufw allow %s/tcp", port)
	}
	return fmt.Sprintf("sudo ufw allow %s/tcp (or the firewall that it has)", port)
}

// setClock returns the command that synchronises the clock with network time.
func setClock(system string) string {
	switch system {
	case windows:
		return asRoot(system, "w32tm /resync")
	case darwin:
		return "sudo sntp -sS time.apple.com"
	case wsl:
		return "wsl --shutdown (in Windows), which sets it by Windows' clock"
	case "docker", "podman", "kubernetes", "lxc":
		return "on its host: sudo timedatectl set-ntp true"
	}
	return "sudo timedatectl set-ntp true"
}

// listLargestProcesses returns the command that lists the processes that use the most memory.
func listLargestProcesses(system string) string {
	switch system {
	case windows:
		return `tasklist /fi "memusage gt 1000000"`
	case darwin:
		return "ps aux -m | head"
	}
	return "ps aux --sort -rss | head"
}

func makeFolder(system, path string) string {
	if system == windows {
		return "mkdir " + Quote(system, path)
	}
	return "mkdir -p " + Quote(system, path)
}

// grantRead returns the command that lets all users of the machine read a folder.
func grantRead(system, path string) string {
	if system == windows {
		return asRoot(system, "icacls "+Quote(system, path)+` /grant "*S-1-5-32-545:(OI)(CI)RX" /T`)
	}
	return "sudo chmod -R a+rX " + Quote(system, path)
}

func remove(system, path string) string {
	if system == windows {
		return "del " + Quote(system, path)
	}
	return "rm " + Quote(system, path)
}

func end(system string, pid int) string {
	if system == windows {
		return fmt.Sprintf("taskkill /pid %d", pid)
	}
	return fmt.Sprintf("kill %d", pid)
}

// unset returns the instruction that removes an environment variable.
func unset(system, name string) string {
	if system == windows {
		return "take " + name + " out of the environment"
	}
	return "unset " + name
}

// python returns the quoted path of a Python for a command line, or the system's default if path is empty.
func python(system, path string) string {
	if path == "" && system == windows {
		return "python"
	}
	return Quote(system, cmp.Or(path, "python3"))
}
