// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package history

import (
	"cmp"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"maps"
	"strconv"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	maxNameBytes   = 200
	maxTextBytes   = 1 << 10
	maxFieldsBytes = 3 << 10
)

// record is one event, or the last of several similar ones. Its JSON is stored on disk.
type record struct {
	ID          string          `json:"id"`
	First       int64           `json:"first_unix_nanos"`
	Time        int64           `json:"unix_nanos"`
	Repeats     uint64          `json:"repeats,omitempty"` // earlier events that are folded into it
	Source      string          `json:"source"`
	Incarnation string          `json:"incarnation"`
	Sequence    uint64          `json:"sequence"`
	Kind        string          `json:"kind"`
	Level       int32           `json:"level"`
	Text        string          `json:"text"`
	Fields      json.RawMessage `json:"fields"`

	facts facts
}

// facts are the fields of all event kinds that entries are made from.
type facts struct {
	Deployment      string           `json:"deployment"`
	Epoch           uint64           `json:"epoch"`
	Node            string           `json:"node"`
	Nodes           []string         `json:"nodes"`
	Peer            string           `json:"peer"`
	Device          string           `json:"device"`
	Model           string           `json:"model"`
	Worker          string           `json:"worker"`
	Coordinator     string           `json:"coordinator"`
	Leads           bool             `json:"leads"`
	Client          string           `json:"client"`
	Prompt          string           `json:"prompt"`
	Role            string           `json:"role"`
	Revoked         bool             `json:"revoked"`
	Resumed         bool             `json:"resumed"`
	Change          event.NodeChange `json:"change"`
	Cause           event.Cause      `json:"cause"`
	Trigger         event.Cause      `json:"trigger"`
	Outcome         event.Outcome    `json:"outcome"`
	Why             string           `json:"why"`
	FailedNode      string           `json:"failed_node"`
	FailedDevice    string           `json:"failed_device"`
	Stalled         bool             `json:"stalled"`
	NoRoom          string           `json:"no_room"`
	PlannerFailed   bool             `json:"planner_failed"`
	Failed          string           `json:"failed"`
	Lost            string           `json:"lost"`
	Class           string           `json:"numerics_class"`
	Step            uint32           `json:"step"` // from 0
	Seconds         float64          `json:"seconds"`
	ExpectedSeconds float64          `json:"expected_seconds"`
	ForecastSeconds float64          `json:"forecast_seconds"`
	OthersBytes     float64          `json:"others_bytes"`
}

// newRecord returns a record of bounded size, without an id.
func newRecord(e *pb.EventRecord) *record {
	r := &record{
		First: cmp.Or(e.GetFirstUnixNanos(), e.GetUnixNanos()), Time: e.GetUnixNanos(), Repeats: e.GetRepeats(),
		Source: truncate(e.GetFrom(), maxNameBytes), Incarnation: truncate(e.GetIncarnation(), maxNameBytes), Sequence: e.GetSequence(),
		Kind: truncate(e.GetKind(), maxNameBytes), Level: e.GetLevel(), Text: truncate(e.GetText(), maxTextBytes), Fields: boundFields(e.GetFields()),
	}
	r.decodeFacts()
	return r
}

func (r *record) decodeFacts() {
	_ = json.Unmarshal(r.Fields, &r.facts) // a field of another type stays empty
}

// truncate keeps s valid UTF-8, which gRPC requires.
func truncate(s string, limit int) string {
	return strings.ToValidUTF8(plaintext.Truncate(s, limit, "…"), "")
}

// boundFields returns a valid JSON value of at most maxFieldsBytes. It drops the largest fields first.
func boundFields(raw []byte) json.RawMessage {
	if len(raw) <= maxFieldsBytes && json.Valid(raw) {
		return raw
	}
	var fields map[string]json.RawMessage
	if json.Unmarshal(raw, &fields) == nil {
		for limit := maxFieldsBytes / 2; limit > 0; limit /= 2 {
			maps.DeleteFunc(fields, func(_ string, value json.RawMessage) bool { return len(value) > limit })
			if out, err := json.Marshal(fields); err == nil && len(out) <= maxFieldsBytes {
				return out
			}
		}
	}
	return json.RawMessage("{}")
}

func (r *record) event() *pb.EventRecord {
	e := &pb.EventRecord{
		UnixNanos: r.Time, From: r.Source, Incarnation: r.Incarnation, Sequence: r.Sequence,
		Kind: r.Kind, Level: r.Level, Text: r.Text, Fields: r.Fields, Repeats: r.Repeats,
	}
	if r.Repeats > 0 {
		e.FirstUnixNanos = r.First
	}
	return e
}

// class groups the records that compete for space.
func (r *record) class() string {
	class := r.Kind + " " + strconv.Itoa(int(r.Level)) + " " + string(r.facts.Change)
	if r.facts.Stalled {
		class += " stalled "
	}
	if r.Kind == kindPlanChanged || r.Kind == "device_changed" { // the cause of other kinds is free text
		class += string(r.facts.Cause + r.facts.Trigger)
	}
	return class
}

// subject is equal for events that may be folded: those that report the same change of the same object.
func (r *record) subject() string {
	f := &r.facts
	subject := strings.Join([]string{r.class(), r.Source, r.Incarnation, f.Deployment, f.Node, f.Peer, f.Device, f.Model, f.Worker, f.Client, string(f.Outcome)}, "\x00")
	return fmt.Sprintf("%s %q %q %t %t %t", subject, f.Prompt, f.Role, f.Revoked, f.Resumed, f.Leads)
}

// recordID returns an id that sorts by time.
func recordID(unixNanos int64, subject string, salt uint64) string {
	return fmt.Sprintf("%016x%08x", max(unixNanos, 0), crc32.ChecksumIEEE(strconv.AppendUint([]byte(subject), salt, 10)))
}

// locate returns an event's process, and its position among the events of that process. A process
// of an early version has no incarnation and reuses sequences, so its events are located by time.
func locate(e *pb.EventRecord) (process string, position uint64) {
	if e.GetIncarnation() == "" {
		return truncate(e.GetFrom(), maxNameBytes), uint64(max(e.GetUnixNanos(), 0))
	}
	return truncate(e.GetIncarnation(), maxNameBytes), e.GetSequence()
}
