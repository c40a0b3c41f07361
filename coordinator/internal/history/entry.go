// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package history

import (
	"fmt"
	"log/slog"
	"regexp"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// Category groups entries for people.
type Category string

// Categories.
const (
	Failover Category = "failover"
	Plan     Category = "plan"
	Eviction Category = "eviction"
	SlowStep Category = "slow_step"
	Machine  Category = "machine"
	Model    Category = "model"
	Prompt   Category = "prompt"
	Access   Category = "access"
	Other    Category = "other"
)

// Categories returns all categories in the order in which the page offers them.
func Categories() []Category {
	return []Category{Failover, Plan, Eviction, SlowStep, Machine, Model, Prompt, Access, Other}
}

// Level is the severity of an entry.
type Level string

// Levels.
const (
	Info    Level = "info"
	Warning Level = "warning"
	Error   Level = "error"
)

// maxEntryEvents bounds the events that one entry lists.
const maxEntryEvents = 12

// Entry is one occurrence, joined from its related events.
type Entry struct {
	ID         string    `json:"id"` // sorts by time
	Time       time.Time `json:"time"`
	LastTime   time.Time `json:"last_time,omitzero"` // if Count is above 1
	Count      uint64    `json:"count"`
	Category   Category  `json:"category"`
	Level      Level     `json:"level"`
	Title      string    `json:"title"`
	Cause      string    `json:"cause,omitempty"`
	Outcome    string    `json:"outcome,omitempty"`
	Fix        string    `json:"fix,omitempty"`
	Command    string    `json:"command,omitempty"`
	Machine    string    `json:"machine,omitempty"`
	Deployment string    `json:"deployment,omitempty"`
	Events     []Event   `json:"events"`

	machines   []string // others that the entry concerns, for the filter
	isUnplaced bool     // its deployment still has no plan
	isJoined   bool     // a failover tells of this failure too, so the headline does not count it
}

// Event is one of the events of an entry.
type Event struct {
	Time time.Time `json:"time"`
	Text string    `json:"text"`
}

// newEntry returns an entry that only repeats the record's text.
func newEntry(r *record) *Entry {
	e := &Entry{
		ID: r.ID, Time: instant(r.First), Count: r.Repeats + 1, Category: Other, Level: Info,
		Title: capitalise(r.Text), Machine: r.facts.Node, Deployment: r.facts.Deployment,
	}
	if r.Repeats > 0 {
		e.LastTime = instant(r.Time)
	}
	if slog.Level(r.Level) >= slog.LevelWarn {
		e.Level = Warning
	}
	e.attach(r)
	return e
}

// attach lists a record among the entry's events.
func (e *Entry) attach(r *record) {
	e.machines = append(append(e.machines, r.facts.Nodes...), r.facts.Node, r.facts.Peer)
	if len(e.Events) < maxEntryEvents {
		e.Events = append(e.Events, Event{instant(r.Time), r.Text})
	}
}

func instant(unixNanos int64) time.Time { return time.Unix(0, unixNanos).UTC() }

// capitalise starts an event's text with a capital if its first word is known not to be a name.
// It also replaces a leading "node" with the page's word.
func capitalise(text string) string {
	word, rest, _ := strings.Cut(text, " ")
	switch word {
	case "node":
		return "Machine " + rest
	case "nodes":
		return "Machines " + rest
	case "a", "an", "the", "it", "its", "no", "other", "only", "coordinator", "prompt", "client", "stage":
		return strings.ToUpper(text[:1]) + text[1:]
	}
	return text
}

// sentence turns an event's reason into a sentence. It returns "" for no reason.
func sentence(reason string) string {
	if reason == "" {
		return ""
	}
	return strings.TrimSuffix(capitalise(reason), ".") + "."
}

var rpcPrefix = regexp.MustCompile(`[Rr]pc error: code = \w+ desc = `)

// withoutRPCPrefix removes the text that gRPC puts before an error's message. An entry's events keep it.
func withoutRPCPrefix(text string) string {
	first := rpcPrefix.FindStringIndex(text)
	if first == nil {
		return text
	}
	if text = rpcPrefix.ReplaceAllString(text, ""); first[0] == 0 {
		return errorSentence(text)
	}
	return text
}

// errorSentence is sentence for a reason that never begins with a name.
func errorSentence(reason string) string {
	text := sentence(reason)
	if text != "" && text[0] >= 'a' && text[0] <= 'z' {
		return strings.ToUpper(text[:1]) + text[1:]
	}
	return text
}

func formatSeconds(s float64) string {
	switch {
	case s < 0.9995:
		return fmt.Sprintf("%.0f ms", s*1000)
	case s < 9.95:
		return fmt.Sprintf("%.1f s", s)
	case s < 120:
		return fmt.Sprintf("%.0f s", s)
	}
	return fmt.Sprintf("%.0f min", s/60)
}

func listMachines(names []string) string {
	if len(names) == 0 { // the record of a very large plan lacks them
		return "other machines"
	}
	return joinAnd(plaintext.First(names, 4, strings.Clone))
}

// joinAnd joins at least one part: "a, b and c".
func joinAnd(parts []string) string {
	last := len(parts) - 1
	if last == 0 {
		return parts[0]
	}
	return strings.Join(parts[:last], ", ") + " and " + parts[last]
}
