// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package agentlog extracts the recent warnings and errors from a node's log, for clients.
//
// An agent's log may share its file with a coordinator, whose records can quote prompts and name clients. So only
// records with the attribute [Marker] keep their free text, and only that of a fixed list of attributes.
//
// coordinator/web imports it. It does no I/O.
package agentlog

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// Marker is the key of the attribute that the daemons add to an agent's records.
const Marker = "agent"

// The limits of one node's entries.
const (
	MaxEntries        = 20
	maxTextBytes      = 1 << 10
	maxTracebackBytes = 4 << 10
)

// Entry is a warning or an error. The schema AgentError of openapi.yaml describes its fields.
type Entry struct {
	Time time.Time `json:"time"`
	nodename.On
	Level     string `json:"level"`
	Text      string `json:"text"`
	Count     int    `json:"count"`
	Traceback string `json:"traceback,omitempty"`
}

// attribute matches a key and its value, as slog.TextHandler writes them.
var attribute = regexp.MustCompile(`(?:^| )([\w.]+)=("(?:[^"\\]|\\.)*"|\S*)`)

// Extract returns the latest different warnings and errors of a log in slog's text format, oldest first.
func Extract(node nodename.On, log string) (entries []Entry) {
	for line := range strings.Lines(log) {
		e, ok := parseLine(node, line)
		if !ok {
			continue
		}
		isSame := func(o Entry) bool { return o.Text == e.Text && o.Traceback == e.Traceback }
		if i := slices.IndexFunc(entries, isSame); i >= 0 {
			e.Count += entries[i].Count
			entries = slices.Delete(entries, i, i+1)
		}
		entries = append(entries, e)
		entries = entries[max(0, len(entries)-MaxEntries):]
	}
	return entries
}

// parseLine returns false unless the line is a warning or an error.
func parseLine(node nodename.On, line string) (Entry, bool) {
	if !strings.Contains(line, " level=WARN ") && !strings.Contains(line, " level=ERROR ") {
		return Entry{}, false
	}
	values := map[string]string{}
	for _, match := range attribute.FindAllStringSubmatch(line, -1) {
		if _, isKnown := values[match[1]]; !isKnown { // An event may repeat a key of the record.
			values[match[1]] = unquote(match[2])
		}
	}
	at, err := time.Parse(time.RFC3339, values["time"])
	if level := values["level"]; err != nil || level != "WARN" && level != "ERROR" {
		return Entry{}, false
	}
	keys := []string{"device", "model"}
	e := Entry{Time: at.UTC(), On: node, Level: strings.ToLower(values["level"]), Text: values["msg"], Count: 1}
	if values[Marker] == "true" {
		keys = append(keys, "error", "failed", "lost", "cause", "reason", "why", "fix")
		traceback := values["traceback"]
		e.Traceback = strings.ToValidUTF8(traceback[max(0, len(traceback)-maxTracebackBytes):], "")
	}
	for _, key := range keys {
		if values[key] != "" {
			e.Text += "; " + key + ": " + values[key]
		}
	}
	e.Text = plaintext.Truncate(e.Text, maxTextBytes, "…")
	return e, true
}

// unquote returns a value without its quotes. Redaction may have damaged an escape, and the value then stays as it is.
func unquote(value string) string {
	if text, err := strconv.Unquote(value); err == nil && strings.HasPrefix(value, `"`) {
		return text
	}
	return value
}
