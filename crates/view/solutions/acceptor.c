// An acceptor: cc -o acceptor acceptor.c && synod-view judge acceptor -- ./acceptor
// `synod-view judge --help` explains the lines and the rules.
#include <stdio.h>
#include <string.h>

// What you send, with printf.
#define SAVE "{\"type\":\"save\",\"state\":\"%d %d %s\"}\n"
#define PROMISE "{\"type\":\"promise\",\"ballot\":%d,\"voted\":%d,\"value\":\"%s\"}\n"
#define ACCEPTED "{\"type\":\"accepted\",\"ballot\":%d}\n"
#define REFUSE "{\"type\":\"refuse\",\"ballot\":%d,\"promised\":%d}\n"

int main(void) {
    char line[300], value[100] = "";
    int id, ballot, promised = 0, voted = 0;
    while (fgets(line, sizeof line, stdin)) {
        char text[100] = ""; // The line's state or value.
        if (sscanf(line, "{\"type\":\"start\",\"id\":%d,\"acceptors\":%*d,\"state\":\"%99[^\"]", &id, text) > 0) {
            promised = voted = value[0] = 0;
            sscanf(text, "%d %d %99s", &promised, &voted, value);
        } else if (sscanf(line, "{\"type\":\"prepare\",\"ballot\":%d", &ballot) > 0) {
            // Gap: promise and report what you have accepted, or refuse (Phase 1b).
            if (ballot >= promised) {
                promised = ballot;
                printf(SAVE, promised, voted, value);
                printf(PROMISE, ballot, voted, value);
            } else printf(REFUSE, ballot, promised);
        } else if (sscanf(line, "{\"type\":\"accept\",\"ballot\":%d,\"value\":\"%99[^\"]", &ballot, text) > 0) {
            // Gap: accept the proposal and say accepted, or refuse (Phase 2b).
            if (ballot >= promised) {
                promised = voted = ballot;
                strcpy(value, text);
                printf(SAVE, promised, voted, value);
                printf(ACCEPTED, ballot);
            } else printf(REFUSE, ballot, promised);
        }
        puts("{\"type\":\"done\"}");
        fflush(stdout);
    }
}
