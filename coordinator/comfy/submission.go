// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json/jsontext"
	"fmt"
	"math"
	"math/big"

	"github.com/distorch/distorch/coordinator/comfy/internal/python"
)

// Secrets returns the keys of extra_data that are never shown or stored. A node receives one by declaring
// a hidden input whose type is the key in upper case.
func Secrets() []string {
	return []string{"auth_token_comfy_org", "api_key_comfy_org"}
}

// submission is the body of POST /prompt.
type submission struct {
	request   *object        // the whole body
	prompt    jsontext.Value // absent: nil
	id        string         // "": the server makes one
	canonical bool           // id is a UUID as ComfyUI writes one
	number    jsontext.Value // absent: nil
	front     bool
	targets   jsontext.Value // partial_execution_targets; absent: nil
	extra     *object
	client    string
	hasClient bool
}

// readSubmission errs where ComfyUI answers 500.
func readSubmission(body []byte) (s submission, err error) {
	v, err := compact(body)
	if err != nil {
		return s, fmt.Errorf("the body is not JSON: %w", err)
	}
	if k := v.Kind(); k == '[' || k == '"' { // Python looks for keys in these and finds none
		return s, nil
	}
	o, err := readObject(v)
	if err != nil {
		return s, fmt.Errorf("the body is %s, not an object", kindName(v))
	}
	s.request = o
	s.prompt, _ = o.Get("prompt")
	if number, ok := o.Get("number"); ok {
		if s.number, err = queueNumber(number); err != nil {
			return s, err
		}
	}
	if front, ok := o.Get("front"); ok {
		value, err := python.Parse(front)
		if err != nil {
			return s, err
		}
		s.front = python.Bool(value)
	}
	if id, ok := o.Get("prompt_id"); ok && id.Kind() != 'n' {
		value, err := python.Parse(id)
		if err != nil {
			return s, err
		}
		s.id = python.Str(value)
		s.canonical = id.Kind() == '"' && uuidText.MatchString(s.id)
	} else {
		s.canonical = true
	}
	if t, ok := o.Get("partial_execution_targets"); ok && t.Kind() != 'n' {
		s.targets = t
	}
	s.extra = &object{}
	if extra, ok := o.Get("extra_data"); ok {
		if s.extra, err = readObject(extra); err != nil {
			return s, fmt.Errorf("extra_data is %s, not an object", kindName(extra))
		}
	}
	if client, ok := o.Get("client_id"); ok {
		s.extra.Set("client_id", client)
	}
	s.extra = s.extra.Without(metadataKey)
	if metadata := chooseMetadata(firstOf(o, metadataKey), s.extra); metadata != nil {
		s.extra.Set(metadataKey, metadata)
	}
	if client, ok := s.extra.Get("client_id"); ok && client.Kind() != 'n' {
		s.client, s.hasClient = pyClient(client), true
	}
	return s, nil
}

// pyClient is the socket that a client_id names; one that is no text names none.
func pyClient(v jsontext.Value) string {
	s, _ := asText(v)
	return s
}

// queueNumber is float(number) as JSON.
func queueNumber(v jsontext.Value) (jsontext.Value, error) {
	value, err := python.Parse(v)
	if err != nil {
		return nil, err
	}
	f, raised := python.Float(value)
	if raised != nil {
		return nil, fmt.Errorf("number: %w", raised)
	}
	return python.Encode(f), nil
}

// numberOrder is the number that the queue is ordered by. It is finite, and 0 for NaN.
func numberOrder(v jsontext.Value) float64 {
	value, err := python.Parse(v)
	if err != nil {
		return 0
	}
	switch x := value.(type) {
	case *big.Int:
		f, _ := new(big.Float).SetInt(x).Float64()
		return f
	case float64:
		if !math.IsNaN(x) {
			return max(-math.MaxFloat64, min(x, math.MaxFloat64))
		}
	}
	return 0
}
