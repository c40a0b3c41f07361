// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package service installs distorch as a system service that starts at boot and
// restarts when it exits: a systemd unit, a launchd daemon or a Windows service.
//
// The commands import it. This file renders the unit and the property list on every
// system. The system-specific files call that system's service manager.
package service

import (
	"bytes"
	"encoding/xml"
	"errors"
	"fmt"
	"strings"
	"time"
)

// Name is the name of the service on every system.
const Name = "distorch"

// Spec describes a service to install.
type Spec struct {
	Program string   // absolute path of distorch
	Args    []string // its command line
	User    string   // the account that it runs as
	State   string   // its data directory, absolute
	Default bool     // State is where the system keeps it for services
	Reads   []string // files and folders that it must be able to read
	Models  []string // folders that it must be able to read, with the targets of their links
	Files   []string // files that it must be able to read, also after they are replaced
	Writes  []string // folders outside State that it must be able to write
	// StopWithin is the longest time for which it hands over its work after a request to stop.
	StopWithin time.Duration
}

// stopSeconds returns the time after which the system kills a service that does not stop.
func (s Spec) stopSeconds() int {
	return int(max(time.Minute, s.StopWithin+30*time.Second) / time.Second)
}

// State is the service's state as the service manager reports it.
type State struct {
	Installed bool
	Running   bool
	Failed    bool   // the system does not start it again by itself
	Boot      bool   // it starts with the system
	Detail    string // in the system's words
}

// ErrAbsent is returned where the system has no such service.
var ErrAbsent = errors.New("the service is not installed")

// exitInterrupted is the exit code of a stop before the process was ready.
const exitInterrupted = 130

// Unit returns the systemd unit. With KillMode=mixed only the main process gets SIGTERM, so its
// workers keep computing while it hands over. launchd does the same by default. No exit code prevents a
// restart, because that of invalid settings is also that of a panic.
func Unit(s Spec) string {
	words := []string{unitWord(s.Program)}
	for _, a := range s.Args {
		words = append(words, unitWord(a))
	}
	var b strings.Builder
	fmt.Fprintf(&b, `# Written by "distorch service install"; put your own changes into
# /etc/systemd/system/%s.service.d/.
[Unit]
Description=distorch: one ComfyUI model across several machines
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
ExecStart=%s
User=%s
`, Name, strings.Join(words, " "), unitText(s.User))
	if s.Default {
		fmt.Fprintf(&b, "StateDirectory=%s\nStateDirectoryMode=0700\n", Name)
	}
	fmt.Fprintf(&b, `UMask=0077
Restart=always
RestartSec=3
SuccessExitStatus=%d
KillMode=mixed
TimeoutStopSec=%d
NoNewPrivileges=yes
ProtectSystem=full

[Install]
WantedBy=multi-user.target
`, exitInterrupted, s.stopSeconds())
	return b.String()
}

// unitText keeps systemd from reading specifiers in a value.
func unitText(s string) string { return strings.ReplaceAll(s, "%", "%%") }

// unitWord is one word of a command line, quoted as systemd.syntax(7) has it.
func unitWord(s string) string {
	s = strings.ReplaceAll(unitText(s), "$", "$$")
	if s != "" && !strings.ContainsAny(s, " \t\n\"'\\;") {
		return s
	}
	return `"` + strings.NewReplacer(`\`, `\\`, `"`, `\"`, "\n", `\n`, "\t", `\t`).Replace(s) + `"`
}

// Label is the launchd daemon's.
const Label = "io.github.distorch"

// Plist is the launchd daemon's property list. What the process says goes to
// the file log.
func Plist(s Spec, log string) string {
	var b strings.Builder
	fmt.Fprintf(&b, `<?xml version="1.0" encoding="UTF-8"?>
<!DOCTYPE plist PUBLIC "-//Apple//DTD PLIST 1.0//EN" "http://www.apple.com/DTDs/PropertyList-1.0.dtd">
<plist version="1.0">
<dict>
	<key>Label</key>
	<string>%s</string>
	<key>ProgramArguments</key>
	<array>
`, Label)
	for _, word := range append([]string{s.Program}, s.Args...) {
		fmt.Fprintf(&b, "\t\t<string>%s</string>\n", escaped(word))
	}
	fmt.Fprintf(&b, `	</array>
	<key>UserName</key>
	<string>%s</string>
	<key>RunAtLoad</key>
	<true/>
	<key>KeepAlive</key>
	<true/>
	<key>ThrottleInterval</key>
	<integer>5</integer>
	<key>ExitTimeOut</key>
	<integer>%[3]d</integer>
	<key>Umask</key>
	<integer>63</integer>
	<key>ProcessType</key>
	<string>Interactive</string>
	<key>StandardOutPath</key>
	<string>%[2]s</string>
	<key>StandardErrorPath</key>
	<string>%[2]s</string>
</dict>
</plist>
`, escaped(s.User), escaped(log), s.stopSeconds())
	return b.String()
}

func escaped(s string) string {
	var b bytes.Buffer
	_ = xml.EscapeText(&b, []byte(s)) // a buffer takes everything
	return b.String()
}
