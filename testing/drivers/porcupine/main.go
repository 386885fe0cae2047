// Command porcupine checks with Porcupine that histories of transactions are strictly serializable.
//
// Each argument is a JSON file with the history of one key set. The key set is one object, and a transaction is one
// operation on it, so a linearizable history is strictly serializable. The program also plants anomalies in copies of
// the histories, and fails unless Porcupine rejects them. A check that times out is a failure.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// checkTimeout limits the check of one history, which normally takes milliseconds.
const checkTimeout = 2 * time.Minute

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "porcupine:", err)
		os.Exit(1)
	}
}

func run(paths []string) error {
	if len(paths) == 0 {
		return errors.New("usage: porcupine HISTORY.json...")
	}
	began := time.Now()
	rejected := make(map[string]int)
	for _, path := range paths {
		if err := checkFile(path, rejected); err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
	}
	fmt.Printf("Porcupine accepts all %d histories, in %.1f s\n", len(paths), time.Since(began).Seconds())
	for _, anomaly := range anomalies {
		if rejected[anomaly.name] == 0 {
			return fmt.Errorf("no history has a place to plant %s", anomaly.name)
		}
		fmt.Printf("Porcupine rejects %s, planted in %d histories\n", anomaly.name, rejected[anomaly.name])
	}
	return nil
}

// checkFile checks a history, and counts the anomalies that were planted in it and rejected.
func checkFile(path string, rejected map[string]int) error {
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	var history []transaction
	if err := json.Unmarshal(text, &history); err != nil {
		return err
	}
	switch check(history) {
	case porcupine.Illegal:
		_, info := porcupine.CheckOperationsVerbose(model, operations(history), checkTimeout)
		picture := path + ".html"
		failure := fmt.Errorf("the history is not strictly serializable; see %s", picture)
		return errors.Join(failure, porcupine.VisualizePath(model, info, picture))
	case porcupine.Unknown:
		return fmt.Errorf("the check took over %v", checkTimeout)
	}
	for _, anomaly := range anomalies {
		planted := anomaly.plant(history)
		if planted == nil {
			continue
		}
		if result := check(planted); result != porcupine.Illegal {
			return fmt.Errorf("%s was planted, and the result is %s", anomaly.name, result)
		}
		rejected[anomaly.name]++
	}
	return nil
}

func check(history []transaction) porcupine.CheckResult {
	return porcupine.CheckOperationsTimeout(model, operations(history), checkTimeout)
}
