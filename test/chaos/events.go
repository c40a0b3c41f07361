// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
)

// happened is a line of `distorch events`.
type happened struct {
	Time    time.Time `json:"time"`
	Source  string    `json:"source"`
	Kind    string    `json:"kind"`
	Text    string    `json:"text"`
	Why     string    `json:"why"`
	Run     string    `json:"run"`
	Outcome string    `json:"outcome"`
}

// events are what the coordinators tell of the time since a moment.
func (w *world) events(ctx context.Context, since time.Time) (all []happened, err error) {
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	out, err := w.c.Command(ctx, "events", "--all", "--last", "100000", "-o", "json") // all that there are
	if err != nil {
		return nil, err
	}
	for lines := json.NewDecoder(bytes.NewReader(out)); ; {
		var e happened
		if err := lines.Decode(&e); errors.Is(err, io.EOF) {
			return all, nil
		} else if err != nil {
			return nil, fmt.Errorf("distorch events: %w", err)
		}
		if strings.HasPrefix(e.Source, "coordinator") && e.Time.After(since) { // an agent's clock may have jumped
			all = append(all, e)
		}
	}
}

// once holds the forwards that were done against those that the pilot asked for.
func (w *world) once(ctx context.Context, began time.Time, r *record) {
	all, err := w.events(ctx, began)
	if err != nil {
		r.wrong("%v", err)
		return
	}
	done := 0
	for _, e := range all {
		switch {
		case e.Kind == "forward_done" && e.Outcome == "done" && strings.HasSuffix(e.Run, runOf(r.Seed)):
			done++
		case e.Kind != "forward_done":
			say := r.story.say
			if slices.Contains([]string{"plan_changed", "node_changed", "stage_lost", "member_lost"}, e.Kind) {
				say = r.story.turn
			}
			say("event of %s: %s", e.Time.UTC().Format("15:04:05.0"), e.Text)
			if e.Kind == "plan_changed" {
				r.story.read(e.Why) // its text names those that are left
			} else {
				r.story.read(e.Text)
			}
		}
	}
	asked := 0
	for _, f := range w.pilot.landed() {
		asked += 1 + f.resent
	}
	if done > asked {
		r.wrong("the pilot asked for %d forwards, and %d were done", asked, done)
	}
}

// runOf is the pilot's name for a seed's pictures.
func runOf(seed uint64) string { return fmt.Sprint("seed-", seed) }
