// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"fmt"
	"strconv"
	"strings"
)

// Bounds of a client's weight.
const (
	minWeight = 0.001
	maxWeight = 1000
)

// WeightMap returns the weights by client.
func (c *Comfy) WeightMap() (map[string]float64, error) {
	weights := make(map[string]float64, len(c.Weights))
	for _, pair := range c.Weights {
		client, number, _ := strings.Cut(pair, "=")
		client = strings.TrimSpace(client)
		weight, err := strconv.ParseFloat(strings.TrimSpace(number), 64)
		if isValid := err == nil && client != "" && weight >= minWeight && weight <= maxWeight; !isValid {
			return nil, fmt.Errorf("%q: want CLIENT=WEIGHT with a weight from %v to %v, such as render=3", pair, minWeight, maxWeight)
		}
		if _, ok := weights[client]; ok {
			return nil, fmt.Errorf("client %q has two weights; remove one", client)
		}
		weights[client] = weight
	}
	return weights, nil
}

func (c *Comfy) checkOrder(check func(key string, err error)) {
	if c.Order != "number" && c.Order != "fair" {
		check("comfy.order", fmt.Errorf("%q: want number or fair", c.Order))
	}
	_, err := c.WeightMap()
	if err == nil && len(c.Weights) > 0 && c.Order == "number" {
		err = fmt.Errorf("weights have no effect in the order %q; set comfy.order to fair", c.Order)
	}
	check("comfy.weights", err)
}
