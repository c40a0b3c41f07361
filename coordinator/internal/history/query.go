// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package history

import (
	"context"
	"fmt"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"time"

	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/internal/base/plaintext"
)

const (
	defaultLimit   = 50 // also the number of live entries
	maxLimit       = 200
	headlinePeriod = 24 * time.Hour
)

var idPattern = regexp.MustCompile(`^[0-9a-f]{24}$`)

// Query selects a page of entries. An empty field selects all.
type Query struct {
	Category   Category
	Level      Level // the least
	Machine    string
	Deployment string
	Before     string // an entry's id
	Limit      int
}

// ParseQuery reads the parameters of GET /v1/history.
func ParseQuery(v url.Values) (Query, error) {
	q := Query{
		Category: Category(v.Get("category")), Level: Level(v.Get("level")),
		Machine: v.Get("machine"), Deployment: v.Get("deployment"), Before: v.Get("before"), Limit: defaultLimit,
	}
	if text := v.Get("limit"); text != "" {
		var err error
		if q.Limit, err = strconv.Atoi(text); err != nil || q.Limit < 1 || q.Limit > maxLimit {
			return q, fmt.Errorf("limit %s: want a number from 1 to %d", plaintext.Quote(text), maxLimit)
		}
	}
	switch {
	case q.Category != "" && !slices.Contains(Categories(), q.Category):
		return q, fmt.Errorf("category %s: want one of %v", plaintext.Quote(string(q.Category)), Categories())
	case q.Level != "" && q.Level.rank() < 0:
		return q, fmt.Errorf("level %s: want info, warning or error", plaintext.Quote(string(q.Level)))
	case q.Before != "" && !idPattern.MatchString(q.Before):
		return q, fmt.Errorf("before %s: want the id of an entry, such as the field next of a page", plaintext.Quote(q.Before))
	}
	return q, nil
}

func (l Level) rank() int { return slices.Index([]Level{Info, Warning, Error}, l) }

// Page is the response of GET /v1/history.
type Page struct {
	Headline    string          `json:"headline"`
	Troubles    []live.Trouble  `json:"troubles"`
	Entries     []Entry         `json:"entries"`
	Total       int             `json:"total"`          // entries that match, on all pages
	Next        string          `json:"next,omitempty"` // Before of the next page
	Categories  []CategoryCount `json:"categories"`     // under the other filters
	Machines    []string        `json:"machines"`
	Deployments []string        `json:"deployments"`
}

// CategoryCount is the number of entries in a category.
type CategoryCount struct {
	Category Category `json:"category"`
	Count    int      `json:"count"`
}

// Page returns the entries that a query selects, newest first.
func (l *Log) Page(q Query, now time.Time) Page {
	all := l.Entries()
	p := Page{Headline: headline(all, now), Troubles: l.troubles(), Entries: []Entry{}, Categories: []CategoryCount{}}
	counts, machines, deployments := map[Category]int{}, map[string]bool{}, map[string]bool{}
	for _, e := range all {
		if e.isUnplaced && now.Sub(e.Time) <= headlinePeriod {
			p.Troubles = append(p.Troubles, live.Trouble{Level: live.Error, What: e.Title + ".", Fix: e.Fix, Command: e.Command})
		}
		machines[e.Machine], deployments[e.Deployment] = true, true
		if !q.matchesExceptCategory(e) {
			continue
		}
		counts[e.Category]++
		if q.Category != "" && e.Category != q.Category {
			continue
		}
		p.Total++
		switch {
		case q.Before != "" && e.ID >= q.Before:
		case len(p.Entries) < q.Limit:
			p.Entries = append(p.Entries, e)
		default:
			p.Next = p.Entries[len(p.Entries)-1].ID
		}
	}
	for _, c := range Categories() {
		if counts[c] > 0 || c == q.Category {
			p.Categories = append(p.Categories, CategoryCount{c, counts[c]})
		}
	}
	p.Machines, p.Deployments = sortedNames(machines), sortedNames(deployments)
	return p
}

func (q Query) matchesExceptCategory(e Entry) bool {
	return e.Level.rank() >= q.Level.rank() &&
		(q.Deployment == "" || e.Deployment == q.Deployment) &&
		(q.Machine == "" || e.Machine == q.Machine || slices.Contains(e.machines, q.Machine))
}

func sortedNames(set map[string]bool) []string {
	delete(set, "")
	names := slices.AppendSeq([]string{}, maps.Keys(set))
	slices.Sort(names)
	return names
}

func (l *Log) troubles() []live.Trouble {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.saveErr == nil {
		return []live.Trouble{}
	}
	return []live.Trouble{{
		Level: live.Warning, What: "The history cannot be saved, so a restart would lose the newest entries: " + l.saveErr.Error(),
		Fix: "Free disk space in the coordinator's data directory, and check that it is writable.",
	}}
}

// headline summarises the last day in one sentence.
func headline(entries []Entry, now time.Time) string {
	if len(entries) == 0 {
		return "Nothing has happened yet."
	}
	counts, otherProblems := map[Category]int{}, 0
	for _, e := range entries {
		if now.Sub(e.Time) > headlinePeriod {
			break
		}
		count := int(min(e.Count, 1<<30))
		counts[e.Category] += count
		if e.Level != Info && e.Category != Failover && e.Category != SlowStep && !e.isJoined {
			otherProblems += count
		}
	}
	var parts []string
	for _, c := range []struct {
		count int
		noun  string
	}{{counts[Failover], "failover"}, {counts[Eviction], "eviction"}, {counts[SlowStep], "slow step"}} {
		if c.count > 0 {
			parts = append(parts, plaintext.Count(c.count, c.noun))
		}
	}
	switch {
	case otherProblems > 0 && len(parts) > 0:
		parts = append(parts, plaintext.Count(otherProblems, "other problem"))
	case otherProblems > 0:
		parts = append(parts, plaintext.Count(otherProblems, "problem"))
	case len(parts) == 0:
		return "No failover, eviction or slow step in the last 24 hours."
	}
	return joinAnd(parts) + " in the last 24 hours."
}

// Publish is the live.Source of the kind history.
func (l *Log) Publish(ctx context.Context, publish live.Publish) {
	live.Follow(ctx, l.Changed, 0, func() {
		entries, newest := l.Entries(), map[string]Entry{}
		for _, e := range entries[:min(len(entries), defaultLimit)] {
			newest[e.ID] = e
		}
		publish("history", live.Objects(newest))
	})
}
