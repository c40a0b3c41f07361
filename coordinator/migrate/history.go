// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"bytes"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
)

// The names and texts in this file are those of stored data. They must not follow changes in package history.

// convertHistory adds failed_node and failed_device to the events of a history file that name them only in a text.
// All other lines keep their bytes, damaged ones too.
func convertHistory(file []byte) (converted []byte) {
	for line := range bytes.Lines(file) {
		sum, body, _ := bytes.Cut(bytes.TrimSpace(line), []byte(" "))
		if string(sum) == checksum(body) {
			if body, isChanged := addFailure(body); isChanged {
				line = fmt.Appendf(nil, "%s %s\n", checksum(body), body)
			}
		}
		converted = append(converted, line...)
	}
	return converted
}

func checksum(body []byte) string { return fmt.Sprintf("%08x", crc32.ChecksumIEEE(body)) }

// addFailure converts the JSON of one line. It keeps unknown members, and does not round numbers.
func addFailure(body []byte) (_ []byte, isChanged bool) {
	type object = map[string]json.RawMessage
	var line, record, fields object
	var old struct {
		Cause, Trigger, Why string
		FailedNode          string `json:"failed_node"`
	}
	if json.Unmarshal(body, &line) != nil || json.Unmarshal(line["record"], &record) != nil || string(record["kind"]) != `"plan_changed"` ||
		json.Unmarshal(record["fields"], &fields) != nil || json.Unmarshal(record["fields"], &old) != nil {
		return nil, false
	}
	node, device := parseFailure(old.Why)
	if node == "" || old.FailedNode != "" || !isFailure(old.Cause) && !isFailure(old.Trigger) {
		return nil, false
	}
	fields["failed_node"] = encode(node)
	if device != "" {
		fields["failed_device"] = encode(device)
	}
	record["fields"] = encode(fields)
	line["record"] = encode(record)
	return encode(line), true
}

func encode(value any) []byte {
	raw, _ := json.Marshal(value) //nolint:errcheck // The value is a string, or JSON that was just decoded.
	return raw
}

func isFailure(cause string) bool {
	return slices.Contains([]string{"node_left", "node_restarted", "node_moved", "node_unreachable", "device_lost", "stage_failed", "files_differ"}, cause)
}

// parseFailure returns the node and the device with which the reason of a plan change begins. Either may be empty.
func parseFailure(why string) (node, device string) {
	rest, ok := strings.CutPrefix(why, "node ")
	if !ok {
		return "", ""
	}
	node, rest, _ = strings.Cut(rest, " ")
	if rest, ok = strings.CutPrefix(rest, "lost device "); ok {
		device, _, _ = strings.Cut(rest, ": ")
	}
	return strings.TrimRight(node, ",:"), device
}
