// A proposer: cc -o proposer proposer.c && synod-view judge proposer -- ./proposer
// `synod-view judge --help` explains the lines and the rules.
#include <stdio.h>
#include <string.h>

// What you send, with printf.
#define SAVE "{\"type\":\"save\",\"state\":\"%d\"}\n"
#define PREPARE "{\"type\":\"prepare\",\"ballot\":%d}\n"
#define ACCEPT "{\"type\":\"accept\",\"ballot\":%d,\"value\":\"%s\"}\n"
#define CHOSEN "{\"type\":\"chosen\",\"value\":\"%s\"}\n"

int main(void) {
    char line[300], value[100] = "";
    int id, acceptors = 0, from, ballot, voted, mine = 0, phase = 0, highest = 0;
    int heard = 0, count = 0; // A bit for each acceptor that has answered, and how many they are.
    while (fgets(line, sizeof line, stdin)) {
        char text[100] = ""; // The line's state or value.
        if (sscanf(line, "{\"type\":\"start\",\"id\":%d,\"acceptors\":%d,\"state\":\"%99[^\"]", &id, &acceptors, text) > 0) {
            if (sscanf(text, "%d", &mine) < 1) mine = id - 2; // Your last proposal number. The next is 2 higher.
            phase = highest = heard = count = value[0] = 0;
        } else if (sscanf(line, "{\"type\":\"propose\",\"value\":\"%99[^\"]", text) > 0) {
            // Gap: save a new proposal number of your own, and send prepare (Phase 1a).
            mine += 2, phase = 1, highest = heard = count = 0;
            strcpy(value, text);
            printf(SAVE, mine);
            printf(PREPARE, mine);
        } else if (sscanf(line, "{\"type\":\"promise\",\"from\":%d,\"ballot\":%d,\"voted\":%d,\"value\":\"%99[^\"]",
                          &from, &ballot, &voted, text) > 0) {
            // Gap: with a majority of promises, send accept (Phase 2a). For which value?
            if (phase == 1 && ballot == mine && !(heard & 1 << from)) {
                heard |= 1 << from;
                if (voted > highest) highest = voted, strcpy(value, text);
                if (++count > acceptors / 2) {
                    phase = 2, heard = count = 0;
                    printf(ACCEPT, mine, value);
                }
            }
        } else if (sscanf(line, "{\"type\":\"accepted\",\"from\":%d,\"ballot\":%d", &from, &ballot) > 0) {
            // Gap: once a majority has accepted, say chosen.
            if (phase == 2 && ballot == mine && !(heard & 1 << from)) {
                heard |= 1 << from;
                if (++count > acceptors / 2) printf(CHOSEN, value);
            }
        }
        puts("{\"type\":\"done\"}");
        fflush(stdout);
    }
}
